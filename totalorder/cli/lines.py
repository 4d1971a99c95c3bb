"""Splits the input of `totalorder publish` into lines as it arrives, with bounded memory."""

import codecs
import re
from collections.abc import Iterable, Iterator
from io import BufferedIOBase
from itertools import chain

from totalorder.common.user_input import with_line_feeds
from totalorder.errors import Error

_CHUNK_BYTES = 1 << 16
_UNMARKED_UTF16 = re.compile(rb"(?:[ -~\t\r]\0){2,}+|(?:\0[ -~\t\r]){2,}+\0?")
_PUBLISHED = "Every line before it was published."
# The mark of UTF-32-LE starts with that of UTF-16-LE, so it must be tried first.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "UTF-32-LE",
    codecs.BOM_UTF32_BE: "UTF-32-BE",
    codecs.BOM_UTF16_LE: "UTF-16-LE",
    codecs.BOM_UTF16_BE: "UTF-16-BE",
    codecs.BOM_UTF8: "UTF-8",
}


def read_lines(stream: BufferedIOBase, *, max_bytes: int, raw: bool) -> Iterator[bytes]:
    """Yields every line, including empty ones, without its line feed.

    Unless `raw` is set, it removes byte order marks, accepts CRLF and CR as line endings, and converts UTF-16 and
    UTF-32 to UTF-8.

    Raises:
        Error: A line is longer than `max_bytes`, or is invalid in the encoding that the input declares.
    """
    chunks = iter(lambda: stream.read1(_CHUNK_BYTES), b"")
    if raw:
        yield from _split(chunks, max_bytes)
        return
    number = 0
    head = _head(chunks)
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS.items() if head.startswith(mark)), "UTF-8")
    rest = chain([head], chunks)
    text = with_line_feeds(rest if encoding == "UTF-8" else _utf8(rest, encoding), max_bytes)
    try:
        for number, line in enumerate(_split(text, max_bytes), 1):
            if number == 1 and _UNMARKED_UTF16.fullmatch(line):
                raise Error(
                    "Unknown encoding: the input looks like UTF-16 without a byte order mark",
                    remedy="Save it as UTF-8, or use --raw to publish these bytes.",
                )
            yield line.removeprefix(codecs.BOM_UTF8).removesuffix(b"\r")  # Concatenated files have several marks.
    except UnicodeDecodeError as error:
        raise Error(
            f"Invalid {encoding} input: line {number + 1}: {error.reason}",
            remedy=f"{_PUBLISHED} Use --raw for input that is not text.",
        ) from None


def _head(chunks: Iterator[bytes]) -> bytes:
    """Reads until it is clear whether the input starts with a byte order mark."""
    head = b""
    for chunk in chunks:
        head += chunk
        if not any(mark.startswith(head) for mark in _BYTE_ORDER_MARKS):
            break
    return head


def _utf8(chunks: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        for chunk in chunks:
            yield decoder.decode(chunk).encode()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        yield error.object[: error.start].decode(encoding).encode()
        raise


def _split(chunks: Iterable[bytes], max_bytes: int) -> Iterator[bytes]:
    line, number = bytearray(), 1
    for chunk in chunks:
        for index, part in enumerate(chunk.split(b"\n")):
            if index:
                yield bytes(line)
                line.clear()
                number += 1
            line += part
            if len(line) > max_bytes:
                raise Error(
                    f"Line too long: line {number} has more than {max_bytes:,} bytes",
                    remedy=f"{_PUBLISHED} If the topic accepts larger events, set --kafka max.request.size=BYTES.",
                )
    if line:
        yield bytes(line)
