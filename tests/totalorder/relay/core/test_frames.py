"""The wire format: fixed vectors, and the round trip of any bytes."""

import json
import re
from pathlib import Path

import pytest
from hypothesis import example, given, settings, strategies as st

from totalorder.relay.core.errors import CODES, Refusal
from totalorder.relay.core.frames import (
    MAX_VALUE_DEPTH,
    PART_BYTES,
    FrameEncoder,
    StartFrame,
    decode_frame,
    encode,
    encode_entry,
    encode_error,
    split_frame,
)
from totalorder.relay.core.spans import EventEntry, LossEntry

VECTORS = json.loads(Path(__file__).with_name("vectors.json").read_text(encoding="utf-8"))
PAGE = Path(__file__).parents[4] / "docs/reference/relay-protocol.md"
LOSS = LossEntry(**VECTORS["loss"]["fields"])


def unhex(text):
    return None if text is None else bytes.fromhex(text)


def event(value, key=None, headers=()):
    return EventEntry(**VECTORS["common"], key=key, value=value, headers=tuple(headers))


def decoded(text):
    return decode_frame(f'{{"type":"events","after":0,"through":99,"events":[{text}]}}').entries()


@pytest.mark.parametrize("vector", VECTORS["events"], ids=lambda vector: vector["name"])
def test_event_vectors(vector):
    entry = event(unhex(vector["value"]), unhex(vector["key"]), [(n, unhex(v)) for n, v in vector["headers"]])
    assert encode_entry(entry).decode() == vector["json"]
    assert decoded(vector["json"]) == [entry]


def test_loss_and_frame_vectors():
    assert encode_entry(LOSS).decode() == VECTORS["loss"]["json"]
    assert decoded(VECTORS["loss"]["json"]) == [LOSS]
    encoder = FrameEncoder("shop/Zm9v")
    frames = {
        "start": encode(StartFrame("shop/Zm9v/41", "amount > 100", 5.0)),
        "heartbeat": encoder.websocket(43, 50, [], 4),
        "sse_heartbeat": encoder.sse(50, []),
        "error": encode_error(Refusal("stopping", "The relay is stopping", remedy="Resume at another relay")),
    }
    assert {name: frame.decode() for name, frame in frames.items()} == VECTORS["frames"]


def test_the_protocol_page_shows_the_vectors_and_every_error_code():
    page = PAGE.read_text(encoding="utf-8")
    for text in (VECTORS["events"][0]["json"], VECTORS["loss"]["json"], *VECTORS["frames"].values()):
        assert text.strip() in page
    rows = re.findall(r"^\| `(\w+)` \| (\d+) \| (yes|no) \|", page, re.MULTILINE)
    assert {code: (int(status), retry == "yes") for code, status, retry in rows} == CODES


FRAGMENTS = [*'[]{},:"\\ \n\r\t\x00\x0c-+.eE01', "true", "null", "NaN", '"a"', "\\u", "d800", "\ufeff", "\u2028"]
ALMOST_JSON = st.lists(st.sampled_from(FRAGMENTS), max_size=6).map(lambda parts: "".join(parts).encode())


@settings(max_examples=300, deadline=None, derandomize=True, database=None)
@given(value=st.none() | st.binary(max_size=8) | ALMOST_JSON, key=st.none() | st.binary(max_size=3))
@example(value=b'1,"g":99', key=None)
@example(value=b'"a\nb"', key=None)
@example(value=b'"\xff"', key=None)
@example(value=b'"\\ud800"', key=None)
@example(value=b'"\\x"', key=None)
@example(value=b"[01]", key=None)
@example(value=b"[1,]", key=None)
@example(value=b"", key=None)
@example(value=b"[" * 100_000 + b"]" * 100_000, key=None)
def test_any_bytes_give_one_line_of_strict_json_and_come_back_exactly(value, key):
    entry = event(value, key, [("h", key)])
    line = encode_entry(entry).decode()
    assert not re.search("[\r\n]", line)
    assert json.loads(line, parse_constant=pytest.fail)["g"] == 42
    assert decoded(line) == [entry]


def test_only_real_nesting_counts_towards_the_depth_limit():
    def encoding(value):
        return json.loads(encode_entry(event(value))).get("encoding", "json")

    assert encoding(b"[" * MAX_VALUE_DEPTH + b'"\\"[["' + b"]" * MAX_VALUE_DEPTH) == "json"
    assert encoding(b"[" + b"[]," * 500 + b"[]]") == "json"
    assert encoding(b"[" * (MAX_VALUE_DEPTH + 1) + b"]" * (MAX_VALUE_DEPTH + 1)) == "text"


def test_an_sse_id_follows_its_data():
    lines = FrameEncoder("shop/log").sse(50, [event(b"1")]).decode().splitlines()
    assert [line.partition(":")[0] for line in lines] == ["data", "id", ""]


def test_an_sse_id_does_not_pass_a_g_until_its_last_loss():
    stream = FrameEncoder("shop/log").sse(50, [event(b"1"), LOSS, LOSS]).decode()
    assert re.findall("^id: (.*)", stream, re.MULTILINE) == ["shop/log/42", "shop/log/42", "shop/log/43"]


@pytest.mark.parametrize("filler", ["+", "é", "😀+"])
def test_parts_are_valid_text_and_only_the_last_lacks_the_prefix(filler):
    for padding in range(6):
        frame = f'{{"{"x" * padding}":"{filler * 2 * PART_BYTES}"}}'
        *parts, last = (part.decode() for part in split_frame(frame.encode()))
        assert {part[0] for part in parts} == {"+"} != {last[0]}
        assert "".join(part[1:] for part in parts) + last == frame
        assert max(len(part.encode()) for part in (*parts, last)) <= PART_BYTES + 1
