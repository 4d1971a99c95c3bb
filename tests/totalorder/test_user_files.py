"""Every reader of a user's text file gives the clean result for a file as people save it, or names the cause."""

import asyncio
import json

import pytest

from totalorder.edge import keys as edge_keys
from totalorder.edge.faults import read_faults
from totalorder.errors import Error
from totalorder.kafka.properties import read_properties
from totalorder.relay.server.upstream import UpstreamFeed
from totalorder.relay.tokens import TokenVerifier, generate_keys, sign_token
from totalorder.settings.config_file import read_tables
from totalorder.settings.control_keys import read_keys
from totalorder.sinks.audit.definitions import read_audit

SAVED = [
    ("", "utf-8"),
    ("", "utf-16-le"),
    *(("\ufeff", name) for name in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le")),
]


def upstream_token(path):
    return asyncio.run(UpstreamFeed(["http://127.0.0.1:1"], frozenset(), token_file=path)._token())


READERS = {
    "settings": (lambda path: read_tables(path)[0], 'domain = "café"\n', {"domain": "café"}),
    "control keys": (read_keys, "# Schlüssel\nabc\n", ("abc",)),
    "properties": (lambda path: read_properties(path).kafka, "client.id=café\n", {"client.id": "café"}),
    "audit": (lambda path: read_audit(path).sql, "SELECT 'café'\n", "SELECT 'café'"),
    "edge keys": (edge_keys.read_keys, f"# Schlüssel\nedge1-{'ab' * 32}\n", [b"\xab" * 32]),
    "faults": (lambda path: read_faults(path).loss, '{"loss": 0.25}\n', 0.25),
    "upstream token": (upstream_token, "a.b.c\n", "a.b.c"),
}


def save(path, text, mark, encoding):
    path.write_bytes((mark + text.replace("\n", "\r\n")).encode(encoding))
    return path


@pytest.mark.parametrize(("mark", "encoding"), SAVED)
@pytest.mark.parametrize("kind", READERS)
def test_a_file_from_windows_gives_the_clean_result(tmp_path, kind, mark, encoding):
    read, text, expected = READERS[kind]
    assert read(save(tmp_path / "file", text, mark, encoding)) == expected


@pytest.mark.parametrize("kind", READERS)
def test_a_file_in_a_code_page_is_refused_with_its_line(tmp_path, kind):
    read, _, _ = READERS[kind]
    with pytest.raises(Error, match=r"file: line 2 is not UTF-8 text.*Save it as UTF-8"):
        read(save(tmp_path / "file", "\nSchlüssel\n", "", "cp1252"))


@pytest.fixture
def key_files(tmp_path):
    generate_keys(tmp_path / "key.pem", tmp_path / "keys.json")
    return tmp_path / "key.pem", tmp_path / "keys.json"


@pytest.mark.parametrize(("mark", "encoding"), SAVED)
def test_a_private_key_and_a_key_set_from_windows(key_files, mark, encoding):
    key, key_set = (save(path, path.read_text(), mark, encoding) for path in key_files)
    token = sign_token(key, {"read": ["orders"]}, ttl_s=60)
    assert TokenVerifier(key_set).verify(token).read == ("orders",)


def test_a_key_set_with_a_trailing_comma_is_reported_as_invalid_json(key_files):
    _, key_set = key_files
    [key] = json.loads(key_set.read_text())["keys"]
    key_set.write_text(f'{{"keys": [\n{json.dumps(key)},]}}')
    with pytest.raises(Error, match=r"keys.json is not JSON: .*line 2"):
        TokenVerifier(key_set)
