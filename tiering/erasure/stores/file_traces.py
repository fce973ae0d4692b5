"""Search a file downloaded from S3 for the IDs of erased people, to verify an erasure.

The raw bytes are always searched. Parquet, Avro and gzip files are also decoded and searched.
"""

from __future__ import annotations

import mmap
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import IO

import pyarrow as pa
import pyarrow.parquet as pq

from tiering import errors
from tiering.erasure.plan import SHORT_NAME_BYTES_MAX, DataSubject
from tiering.erasure.stores.lake import SubjectMatcher, column_chunks, plain_values
from tiering.erasure.stores.mentions import MentionFinder
from tiering.model import EXACT_COLUMN
from tiering.model.subjects import SubjectColumn
from tiering.model.text import plural
from tiering.stores.arrow.pages import iter_pages
from tiering.stores.limits import STORED_BYTES_MAX, gunzip
from tiering.stores.parquet.row_groups import read_row_group
from tiering.upgrade.readers.oversized_groups import OVERSIZED_BYTES

_AVRO_MAGIC = b"Obj\x01"
_GZIP_MAGIC = b"\x1f\x8b"
_SYNC_BYTES = 16
# Source: https://parquet.apache.org/docs/file-format/data-pages/encodings/
_DICTIONARY_ENCODINGS = (2, 8)
_CONTIGUOUS_ENCODINGS = (0, 6)
"""The Parquet encodings that store each value's bytes unchanged: PLAIN and DELTA_LENGTH_BYTE_ARRAY."""

Traces = Iterator[tuple[DataSubject, str]]


def find_traces(file: IO[bytes], subjects: Sequence[SubjectColumn], finder: MentionFinder) -> Traces:
    """Search a non-empty file for the people's IDs, and yield (person, description of the match) pairs.

    A damaged file is reported as a match for every person.
    """
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        people = finder.find_people(data, skips_short=True)
        yield from ((person, "raw bytes") for person in people)
        if data[:4] == b"PAR1":
            kind = "Parquet"
            traces = _parquet_traces(file, subjects, finder)
        elif data[:4] == _AVRO_MAGIC:
            kind = "Avro"
            traces = _avro_traces(data, finder)
        elif data[:2] == _GZIP_MAGIC:
            kind = "compressed text"
            traces = _gzip_traces(data, finder)
        else:
            yield from ((person, "text") for person in finder.find_people(data) - people)
            return
        try:
            yield from traces
        except pa.ArrowException, errors.CorruptCopy, IndexError, ValueError, OSError, zlib.error:
            yield from ((person, f"damaged {kind}, which cannot be scanned") for person in finder.people)


def _parquet_traces(file: IO[bytes], subjects: Sequence[SubjectColumn], finder: MentionFinder) -> Traces:
    """Search a Parquet file for the people's IDs, and yield (person, description of the match) pairs.

    The user ID column must match exactly. In other text columns and in statistics, an ID matches as a whole word.
    """
    counts: Counter[tuple[DataSubject, str]] = Counter()
    with pq.ParquetFile(file, pre_buffer=False) as parquet:
        schema = parquet.schema_arrow
        columns = [field.name for field in schema if field.type in (pa.string(), pa.binary())]
        if finder.binary_forms:
            columns += [field.name for field in schema if field.type in (pa.uuid(), pa.binary(16))]
        for subject in subjects if EXACT_COLUMN in schema.names else ():
            columns = [column for column in columns if column != subject.name]
            for person, count in SubjectMatcher(subject, finder.people).count_rows(file).items():
                counts[person, subject.name] = count
        for number in range(parquet.num_row_groups):
            chunks = column_chunks(parquet, number)
            for column, chunk in chunks.items():
                for person in _people_in_statistics(chunk, finder):
                    counts[person, f"statistics of {column}"] = 1
            for column in columns:
                if not _may_have_name(file, chunks[column], finder):
                    continue
                for batch in read_row_group(file, parquet, number, [column]):
                    for person, count in finder.count_values(plain_values(batch, column).cast(pa.binary())).items():
                        counts[person, column] += count
    for (person, column), count in counts.items():
        yield person, f"{plural(count, 'value')} of column {column}"


def _people_in_statistics(chunk: pq.ColumnChunkMetaData, finder: MentionFinder) -> set[DataSubject]:
    statistics = chunk.statistics
    if chunk.physical_type != "BYTE_ARRAY" or statistics is None or not statistics.has_min_max:
        return set()
    return finder.find_people(statistics.min_raw) | finder.find_people(statistics.max_raw)


def _may_have_name(file: IO[bytes], chunk: pq.ColumnChunkMetaData, finder: MentionFinder) -> bool:
    """Return whether a column chunk may contain one of the IDs, by searching its decompressed pages.

    This is several times as fast as decoding the values.
    """
    if chunk.compression != "ZSTD":
        return True
    try:
        for page in iter_pages(file, chunk, "lake file"):
            if not page.is_dictionary and page.encoding in _DICTIONARY_ENCODINGS:
                continue
            if page.plain_bytes > OVERSIZED_BYTES or not (page.is_dictionary or page.encoding in _CONTIGUOUS_ENCODINGS):
                return True
            file.seek(page.offset)
            if finder.has_any_name(pa.decompress(file.read(page.stored_bytes), page.plain_bytes, "zstd")):
                return True
    except errors.CorruptCopy, OSError:  # damage, or a page format that only Arrow reads
        return True
    return False


def _gzip_traces(data: mmap.mmap, finder: MentionFinder) -> Traces:
    for person in finder.find_people(gunzip(data[:STORED_BYTES_MAX], STORED_BYTES_MAX, "an object")):
        yield person, "compressed text"


def _avro_traces(data: mmap.mmap, finder: MentionFinder) -> Traces:
    """Search the blocks of an Avro file for the people's IDs.

    A short ID counts only as a whole value, which is recognized by the encoded length that precedes it.
    """
    short_forms = [form for form in finder.forms if len(form) <= SHORT_NAME_BYTES_MAX]
    people: set[DataSubject] = set()
    for block in map(finder.fold_case, _avro_blocks(data)):
        people |= finder.find_people(block, skips_short=True)
        people.update(*(finder.forms[form] for form in short_forms if bytes([2 * len(form)]) + form in block))
    for person in people:
        yield person, "Avro block"


def _avro_blocks(data: mmap.mmap) -> Iterator[bytes]:
    """Yield the blocks of an Avro file, decompressed. Source: Avro 1.11 specification, "Object Container Files"."""
    codec, offset = _avro_header(data)
    yield bytes(data[:offset])
    offset += _SYNC_BYTES
    decompress = _CODECS.get(codec)
    while offset < len(data):
        _, offset = _read_avro_long(data, offset)
        size, offset = _read_avro_long(data, offset)
        if size < 0:
            raise ValueError("negative block size")
        block = bytes(data[offset : offset + size])
        block = decompress(block) if decompress else block
        if len(block) > STORED_BYTES_MAX:
            raise ValueError("block too large to scan")
        yield block
        offset += size + _SYNC_BYTES


def _avro_header(data: mmap.mmap) -> tuple[bytes, int]:
    codec = b"null"
    offset = 4
    while True:
        count, offset = _read_avro_long(data, offset)
        if count == 0:
            return codec, offset
        if count < 0:
            _, offset = _read_avro_long(data, offset)
        for _ in range(abs(count)):
            size, offset = _read_avro_long(data, offset)
            name = bytes(data[offset : offset + size])
            offset = offset + size
            size, offset = _read_avro_long(data, offset)
            value = bytes(data[offset : offset + size])
            offset = offset + size
            codec = value if name == b"avro.codec" else codec


def _read_avro_long(data: mmap.mmap, offset: int) -> tuple[int, int]:
    number = 0
    shift = 0
    while True:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return (number >> 1) ^ -(number & 1), offset


_CODECS: dict[bytes, Callable[[bytes], bytes]] = {
    b"deflate": lambda block: zlib.decompressobj(-15).decompress(block, STORED_BYTES_MAX + 1),
    b"zstandard": lambda block: pa.input_stream(pa.BufferReader(block), compression="zstd").read(STORED_BYTES_MAX + 1),
}
