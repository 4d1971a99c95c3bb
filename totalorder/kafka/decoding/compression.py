"""Decompresses a batch up to a size limit. Brokers have no such limit, so a few kB can expand to gigabytes."""

import gzip
import io
import threading
import zlib
from collections.abc import Callable, Iterator

import cramjam
import lz4.frame
import zstandard
from kafka.errors import UnsupportedCodecError

from totalorder.kafka.decoding.layout import GZIP, LZ4, SNAPPY, ZSTD

MAX_UNPACKED_BYTES = 256 << 20
"""The largest decompressed batch. Producers fill batches by compressed size, at most 1 MB by default, so this allows
compression ratios well above 100.
"""
_PIECE_BYTES = 1 << 16
_XERIAL, _XERIAL_HEADER_BYTES = b"\x82SNAPPY\0", 16
_SNAPPY_RATIO = 22
"""Snappy's best case is a copy of 64 bytes that is written in three."""
_DAMAGED = (OSError, EOFError, RuntimeError, ValueError, zlib.error, zstandard.ZstdError, cramjam.DecompressionError)
_THREAD = threading.local()


def decompress(codec: int, packed: bytes) -> bytearray:
    """Raises UnsupportedCodecError with a text that continues "the batch"."""
    if codec not in _PIECES:
        raise UnsupportedCodecError("has an unknown compression codec")
    content = bytearray()
    try:
        for piece in _PIECES[codec](packed):
            _check_size(len(content) + len(piece))
            content += piece
    except UnsupportedCodecError:
        raise
    except _DAMAGED as error:
        raise UnsupportedCodecError(f"cannot be decompressed: {error!r:.200}") from None
    return content


def _check_size(size: int) -> None:
    if size > MAX_UNPACKED_BYTES:
        raise UnsupportedCodecError(f"has more than {MAX_UNPACKED_BYTES:,} bytes when decompressed")


def _gzip(packed: bytes) -> Iterator[bytes]:
    member = zlib.decompressobj(zlib.MAX_WBITS | 16)
    piece = member.decompress(packed, _PIECE_BYTES)
    if member.eof and not member.unused_data:  # A file object would cost more than a small batch.
        yield piece
        return
    with gzip.GzipFile(fileobj=io.BytesIO(packed)) as stream:
        while piece := stream.read(_PIECE_BYTES):
            yield piece


def _lz4(packed: bytes) -> Iterator[bytes]:
    context, rest, is_whole = lz4.frame.create_decompression_context(), memoryview(packed), False
    while rest or not is_whole:
        piece, used, is_whole = lz4.frame.decompress_chunk(context, rest, max_length=_PIECE_BYTES)
        if not piece and not used:
            raise EOFError("the lz4 frame is truncated")
        rest = rest[used:]
        yield piece


def _zstd(packed: bytes) -> Iterator[bytes]:
    if not hasattr(_THREAD, "zstd"):
        _THREAD.zstd = zstandard.ZstdDecompressor()
    stream = _THREAD.zstd.stream_reader(packed, read_across_frames=True)
    while piece := stream.read(_PIECE_BYTES):
        yield piece


def _snappy(packed: bytes) -> Iterator[bytes]:
    """Java's producer writes blocks in the framing of xerial's library, and librdkafka writes one bare block."""
    if not packed.startswith(_XERIAL):
        yield _snappy_block(packed)
        return
    end = _XERIAL_HEADER_BYTES
    while end < len(packed):
        at, end = end + 4, end + 4 + int.from_bytes(packed[end : end + 4])
        if end > len(packed):
            raise EOFError("the snappy block is truncated")
        yield _snappy_block(packed[at:end])


def _snappy_block(block: bytes) -> bytes:
    _check_size(size := cramjam.snappy.decompress_raw_len(block))
    if size > _SNAPPY_RATIO * len(block):
        raise ValueError("the snappy block states an impossible size")
    return bytes(cramjam.snappy.decompress_raw(block))


_PIECES: dict[int, Callable[[bytes], Iterator[bytes]]] = {GZIP: _gzip, SNAPPY: _snappy, LZ4: _lz4, ZSTD: _zstd}
