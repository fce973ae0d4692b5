"""Read a Parquet text or binary column one value at a time, without holding a whole page in memory.

Tiering 0.3 and earlier put up to 16,384 values of any size into one page, and Arrow would decompress such a page all at
once. This reader supports only what those releases wrote: nullable, non-nested columns in zstd-compressed version 1
pages.

Source: https://github.com/apache/parquet-format/blob/master/Encodings.md
"""

from __future__ import annotations

import io
import tempfile
import zlib
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import IO

import pyarrow as pa

from tiering.model.parquet_page import ParquetPage

_PLAIN = 0
_DELTA_LENGTH_BYTE_ARRAY = 6
_RLE_DICTIONARY = 8
_CHUNK_BYTES = 1 << 20


def iter_values(file: IO[bytes], pages: Iterable[ParquetPage]) -> Iterator[bytes | None]:
    """Yield the values in the pages of a Parquet column chunk one at a time, with None for NULL.

    The caller may seek in `file` between values.

    Raises:
        CorruptCopy, OSError: A page is damaged.
    """
    with tempfile.TemporaryFile(prefix="tiering-dictionary-") as words:
        word_ends = [0]
        for page in pages:
            content = _PageContent(file, page)
            if page.is_dictionary:
                sizes = (words.write(content.read_prefixed()) for _ in range(page.value_count))
                word_ends = list(accumulate(sizes, initial=0))
                continue
            content.read(4)  # the size of the definition levels
            is_present = _read_hybrid(content, 1, page.value_count)
            values = _decode_values(content, page.encoding, sum(is_present), words, word_ends)
            yield from (next(values) if flag else None for flag in is_present)


def _decode_values(
    content: _PageContent, encoding: int, count: int, words: IO[bytes], word_ends: list[int]
) -> Iterator[bytes]:
    if encoding == _PLAIN:
        yield from (content.read_prefixed() for _ in range(count))
    elif encoding == _DELTA_LENGTH_BYTE_ARRAY:
        yield from map(content.read, _read_deltas(content, count))
    elif encoding == _RLE_DICTIONARY:
        for code in _read_hybrid(content, content.read_integer(1), count):
            if code + 1 >= len(word_ends):
                raise OSError("a value is not in its dictionary")
            words.seek(word_ends[code])
            yield words.read(word_ends[code + 1] - word_ends[code])
    else:
        raise OSError(f"a page has the unknown encoding {encoding}")


def _read_hybrid(content: _PageContent, bits: int, count: int) -> list[int]:
    """Decode `count` integers of `bits` bits each from Parquet's hybrid of run-length encoding and bit-packing."""
    numbers: list[int] = []
    while (missing := count - len(numbers)) > 0:
        length, is_packed = divmod(content.read_varint(), 2)
        if is_packed:
            numbers += _read_packed(content, bits, min(8 * length, missing))
        else:
            numbers += [content.read_integer((bits + 7) // 8) % (1 << bits)] * min(length, missing)
    return numbers[:count]


def _read_deltas(content: _PageContent, count: int) -> list[int]:
    """Decode `count` 32-bit integers from Parquet's DELTA_BINARY_PACKED encoding."""
    block_size, miniblocks, declared_count = (content.read_varint() for _ in range(3))
    if declared_count != count or not 0 < miniblocks <= block_size <= 1 << 16:
        raise OSError("the lengths in a page are malformed")
    deltas = [content.read_zigzag()]
    while len(deltas) < count:
        least = content.read_zigzag()
        for bits in content.read(miniblocks):
            if len(deltas) < count:
                deltas += [least + excess for excess in _read_packed(content, bits, block_size // miniblocks)]
    return [number % (1 << 32) for number in accumulate(deltas[:count])]


def _read_packed(content: _PageContent, bits: int, count: int) -> list[int]:
    """Decode at least `count` bit-packed integers from a Parquet page, which stores them in groups of eight."""
    groups = (content.read_integer(bits) for _ in range(0, count, 8))
    return [(group >> place * bits) % (1 << bits) for group in groups for place in range(8)]


class _StoredPage(io.RawIOBase):
    """A reader for the compressed bytes of one Parquet page, which tracks its own position in a shared file."""

    def __init__(self, file: IO[bytes], page: ParquetPage) -> None:
        self._file = file
        self._position = page.offset
        self._end = page.offset + page.stored_bytes

    def readable(self) -> bool:
        return True

    def read(self, size: int = _CHUNK_BYTES) -> bytes:
        self._file.seek(self._position)
        data = self._file.read(min(size, self._end - self._position))
        self._position += len(data)
        return data


class _PageContent:
    """A reader that verifies the checksum of a Parquet page, and then decompresses the page as it is read."""

    def __init__(self, file: IO[bytes], page: ParquetPage) -> None:
        checksum = 0
        for data in iter(_StoredPage(file, page).read, b""):
            checksum = zlib.crc32(data, checksum)
        if page.checksum not in (None, checksum):
            raise OSError("a page does not match its checksum")
        self._stream = pa.CompressedInputStream(pa.PythonFile(_StoredPage(file, page), "r"), "zstd")
        self._bytes_left = page.plain_bytes

    def read(self, size: int) -> bytes:
        self._bytes_left -= size
        data: bytes = self._stream.read(size) if self._bytes_left >= 0 else b""
        if len(data) < size:
            raise OSError("a page ends within a value")
        return data

    def read_integer(self, size: int) -> int:
        return int.from_bytes(self.read(size), "little")

    def read_prefixed(self) -> bytes:
        return self.read(self.read_integer(4))

    def read_varint(self) -> int:
        number = 0
        for shift in range(0, 64, 7):
            byte = self.read_integer(1)
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                return number
        raise OSError("a page has an unterminated number")

    def read_zigzag(self) -> int:
        number = self.read_varint()
        return (number >> 1) ^ -(number & 1)
