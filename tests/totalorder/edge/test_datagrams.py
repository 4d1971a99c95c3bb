import struct
from random import Random

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from totalorder.edge.core import member, membership, messages as m, repair
from totalorder.edge.datagrams import DatagramCodec
from totalorder.edge.keys import generate_key, parse_keys
from totalorder.errors import SettingsError

OLD, NEW = bytes(32), bytes(range(32))
BALL = m.Ball([m.Entry(5, 1, 1, 0, 1, "press", b"secret")])


def pair(sending=(OLD,), receiving=(OLD,), group="hall"):
    return DatagramCodec("hall", 1, list(sending)), DatagramCodec(group, 2, list(receiving))


def sealed_as_documented(body):
    def derive(info, length):
        return HKDF(SHA256(), length, None, b"totalorder edge 1 " + info).derive(OLD)

    header = b"\x01" + derive(b"id", 1) + struct.pack(">QQ", 1, 1)
    cipher = ChaCha20Poly1305(derive(b"key " + struct.pack(">Q", 1) + b"hall", 32))
    return header + cipher.encrypt(header[6:], msgspec.msgpack.encode(body), header)


def test_a_datagram_has_the_documented_format():
    sender, receiver = pair()
    datagram = sender.seal(BALL)
    assert datagram == sealed_as_documented([1, [[5, 1, 1, 0, 1, "press", b"secret"]]])
    assert b"secret" not in datagram
    assert receiver.open(datagram) == (1, BALL)


@pytest.mark.parametrize("body", [[99], [1, [[2**63, 1, 1, 0, 1, "t", b""]]], "text"])
def test_an_authentic_datagram_with_an_unknown_message_is_counted(body):
    receiver = pair()[1]
    assert receiver.open(sealed_as_documented(body)) is None
    assert receiver.counts == {"unreadable": 1}


@pytest.mark.parametrize("difference", [{"receiving": [NEW]}, {"group": "yard"}])
def test_another_key_or_group_is_rejected(difference):
    sender, receiver = pair(**difference)
    assert receiver.open(sender.seal(BALL)) is None
    assert receiver.counts == {"rejected": 1}


def test_truncated_altered_and_random_datagrams_are_rejected_and_change_nothing():
    sender, receiver = pair()
    good, random = sender.seal(BALL), Random(1)
    bad = [good[:end] for end in range(len(good))] + [good + b"\0"]
    bad += [good[:at] + bytes([good[at] ^ 1 << bit]) + good[at + 1 :] for at in range(len(good)) for bit in (0, 7)]
    bad += [good[:2] + random.randbytes(random.randrange(1300)) for _ in range(200)]
    assert not any(map(receiver.open, bad))
    assert receiver.counts == {"rejected": len(bad)}
    assert receiver.open(good) == (1, BALL)


def test_reordered_datagrams_pass_once_and_very_old_ones_never():
    sender, receiver = pair()
    datagrams = [sender.seal(BALL) for _ in range(1100)]
    assert all(receiver.open(datagrams[number]) for number in (5, 3, 1099, 100, 1098))
    assert not any(receiver.open(datagrams[number]) for number in (5, 3, 1099, 100, 1098, 50))
    assert receiver.counts == {"replayed": 6}


def test_keys_rotate_in_three_steps_without_a_rejection():
    a, b = pair()
    for keys in ([OLD, NEW], [NEW, OLD], [NEW]):
        for codec in (a, b):
            codec.set_keys(keys)
            last = a.seal(BALL)
            assert b.open(last)
            assert a.open(b.seal(BALL))
    assert b.open(last) is None
    assert b.open(DatagramCodec("hall", 1, [OLD]).seal(BALL)) is None
    assert b.counts == {"replayed": 1, "rejected": 1}


def test_the_largest_messages_fit_into_a_datagram():
    big, name, host = m.MAX_SOURCE, "n" * 64, "ffff:" * 7 + "ffff%interface-name1"
    whole = m.Entry(big, big, big, 126, 127, "t" * 249, bytes(m.PART_BYTES - 249))
    batches = [next(m.pack([m.Entry(big, big, big, 0, 1, "t" * 32, bytes(size))] * 50)) for size in range(968)]
    largest = [
        *(m.Page(big, big, batch, (big, big, big), True) for batch in [[whole], *batches]),
        m.Digest(big, big, [(big, 2**32 - 1, 2**32 - 1)] * repair.DIGEST_ROWS, 24, True),
        m.Holdings([(big, big, big, big)] * repair._HOLDINGS_ROWS, True),
        m.Query([big] * 2 * repair._HOLDINGS_ROWS),
        m.Gossip(name, 2**32 - 1, True, [(big, 150, 2**32 - 1)] * membership._GOSSIP_ROWS),
        m.Roster([(big, name, host, 65535, big, big)] * membership._ROSTER_ROWS),
        m.Welcome(big, big, big, [(big, big)] * member._WELCOME_ROWS, (big, big, big), big, True),
    ]
    sender, receiver = pair()
    for message in largest:
        assert receiver.open(sender.seal(message)) == (1, message)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_key_file_may_have_comments_and_windows_line_ends(encoding):
    first, second = generate_key(), generate_key()
    keys = parse_keys(f"# hall\r\n {first} \r\n\r\n{second}".encode(encoding))
    assert [key.hex() for key in keys] == [first[6:], second[6:]]


@pytest.mark.parametrize(
    "text", ["", "hunter2", "edge1-" + "ab" * 31, ("edge1-" + "ab" * 32 + "\n") * 3, b"\xff\x00", 5]
)
def test_an_invalid_key_is_refused_without_being_shown(text):
    with pytest.raises(SettingsError, match="Invalid key") as refused:
        parse_keys(text)
    assert "hunter2" not in str(refused.value)
    assert "abab" not in str(refused.value)
