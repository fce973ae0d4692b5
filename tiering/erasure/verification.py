"""Verify an erasure by scanning every object version, text column, document and Redis key for the person's name.

The name matches as a whole value in subject columns and as a word elsewhere; see `DataSubject.is_mentioned_in`.
Short names occur by chance in raw bytes, so they are searched for only in decoded data.
"""

from __future__ import annotations

import logging
import mmap
import tempfile
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import IO

import pyarrow as pa

from tiering import errors
from tiering.erasure.documents import list_servers
from tiering.erasure.plan import DataSubject, PersonRows
from tiering.erasure.regions import other_regions
from tiering.erasure.stores import lake as erasure_lake
from tiering.erasure.stores import mongo as erasure_mongo
from tiering.erasure.stores import redis as erasure_redis
from tiering.erasure.stores.postgres import bind_person, count_mentions, statistics_mentions, tables_with_text
from tiering.erasure.tables import list_databases
from tiering.model import Dataset
from tiering.model.text import plural
from tiering.stores.limits import STORED_BYTES_MAX, gunzip
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.opening import Stores
from tiering.stores.ports import ObjectVersion

log = logging.getLogger(__name__)

PARALLEL_READS = 4
_AVRO_MAGIC = b"Obj\x01"
_GZIP_MAGIC = b"\x1f\x8b"
_SYNC_BYTES = 16


@dataclass(frozen=True, slots=True)
class SubjectMention:
    """A location that mentions the person, and a description of the match."""

    place: str
    text: str


@dataclass(frozen=True, slots=True)
class ErasureProof:
    """How much was scanned, and every location that mentions the person. A complete erasure has no hits."""

    objects: int
    tables: int
    collections: int
    keys: int
    hits: tuple[SubjectMention, ...]
    is_subjects_only: bool = False

    @classmethod
    def from_search(cls, places: Iterable[PersonRows]) -> ErasureProof:
        """Make the proof of an erasure that was applied again. A full scan would also find the person's later rows."""
        return cls(
            0, 0, 0, 0, tuple(SubjectMention(item.place, plural(item.row_count, "row")) for item in places), True
        )


def verify_erasure(stores: Stores, person: DataSubject, skipped_regions: Collection[str] = ()) -> ErasureProof:
    """Scan every store and the other regions' lake buckets for a person. Read-only."""
    objects, object_hits = _scan_buckets(stores, person, skipped_regions)
    tables, table_hits = _scan_tables(stores, person)
    keys, kinds = erasure_redis.scan_mentions(stores.heat, person.is_mentioned_in)
    redis_hits = [SubjectMention(f"redis {kind}", plural(kinds.count(kind), "key")) for kind in sorted(set(kinds))]
    collections, document_hits = _scan_documents(stores, person)
    return ErasureProof(objects, tables, collections, keys, (*object_hits, *table_hits, *document_hits, *redis_hits))


def _scan_documents(stores: Stores, person: DataSubject) -> tuple[int, list[SubjectMention]]:
    count, hits = 0, []
    for store, documents in list_servers(stores):
        for collection in documents.collections():
            count += 1
            if batches := erasure_mongo.count_mentions(documents, collection, person.is_mentioned_in):
                hits.append(
                    SubjectMention(f"{store}:{collection}", f"{plural(batches, 'batch', 'batches')} of documents")
                )
    return count, hits


def _scan_buckets(
    stores: Stores, person: DataSubject, skipped_regions: Collection[str]
) -> tuple[int, list[SubjectMention]]:
    """Scan this region's lake bucket, and in the others every object version that is not a copy of one here."""
    versions = list(stores.objects.versions())
    count, hits = _scan_objects(stores, "", stores.objects, versions, person)
    scanned_keys = {(version.key, version.size, version.etag) for version in versions}
    for region, bucket in other_regions(stores).items():
        try:
            if region in skipped_regions:
                continue
            if isinstance(bucket, errors.TieringError):
                raise bucket
            extra_versions = [
                version
                for version in bucket.versions()
                if (version.key, version.size, version.etag) not in scanned_keys
            ]
            more_count, more_hits = _scan_objects(stores, f"{region}: ", bucket, extra_versions, person)
            count, hits = count + more_count, hits + more_hits
        except errors.TieringError as exc:
            hits.append(SubjectMention(f"region {region}", f"cannot be scanned: {exc.cause}"))
    return count, hits


def _scan_objects(
    stores: Stores, label: str, bucket: S3Objects, versions: Sequence[ObjectVersion], person: DataSubject
) -> tuple[int, list[SubjectMention]]:
    hits = [
        SubjectMention(f"{label}bucket", "the name of an object") for v in versions if person.is_mentioned_in(v.key)
    ]
    bodies = [v for v in versions if not v.is_delete_marker]
    with ThreadPoolExecutor(PARALLEL_READS, "erase-proof") as pool:
        for object_hits in pool.map(lambda version: _scan_object(stores, label, bucket, version, person), bodies):
            hits += object_hits
    return len(bodies), hits


def _scan_object(
    stores: Stores, label: str, bucket: S3Objects, version: ObjectVersion, person: DataSubject
) -> list[SubjectMention]:
    place = label + bucket.location(version.key) + ("" if version.is_latest else f" version {version.version_id}")
    with tempfile.TemporaryFile(dir=stores.scratch_dir) as file:
        try:
            bucket.fetch(version.key, file, version.version_id)
        except errors.NotFound:
            return []  # swept concurrently
        except errors.CorruptCopy as exc:  # the file has all of its bytes, and it is those that must be clean
            if _is_repaired(bucket, version):
                return []
            log.warning("scanning a damaged object: %s", exc)
        file.flush()
        if file.tell() == 0:
            return []
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            return [SubjectMention(place, text) for text in _scan_bytes(stores, version.key, file, data, person)]


def _is_repaired(bucket: S3Objects, damaged: ObjectVersion) -> bool:
    """Return whether a lake file has been written again. Its name is its hash, so the current version has its rows."""
    if damaged.is_latest or not damaged.key.endswith(".parquet"):
        return False
    return any(version.is_latest and not version.is_delete_marker for version in bucket.versions_of(damaged.key))


def _scan_bytes(stores: Stores, key: str, file: IO[bytes], data: mmap.mmap, person: DataSubject) -> Iterator[str]:
    if not person.has_short_name and person.is_mentioned_in(data):
        yield "raw bytes"
    if data[:4] == b"PAR1":
        file.seek(0)
        dataset = _dataset_of(stores, key)
        subject = dataset.subject if dataset else ""
        try:
            for column, count in erasure_lake.count_mentions(file, subject, person.name, person.is_mentioned_in):
                yield f"{plural(count, 'value')} of column {column}"
        except (pa.ArrowException, errors.CorruptCopy, OSError):
            yield "damaged Parquet, which cannot be scanned"
    elif data[:4] == _AVRO_MAGIC or data[:2] == _GZIP_MAGIC:
        is_avro = data[:4] == _AVRO_MAGIC
        try:
            blocks = _avro_blocks(data) if is_avro else [gunzip(data[:], STORED_BYTES_MAX, key)]
            if any(
                _avro_block_mentions(block, person) if is_avro else person.is_mentioned_in(block) for block in blocks
            ):
                yield "Avro block" if is_avro else "compressed text"
        except (errors.CorruptCopy, IndexError, ValueError, OSError, zlib.error):
            yield f"damaged {'Avro' if is_avro else 'compressed text'}, which cannot be scanned"
    elif person.has_short_name and person.is_mentioned_in(data):
        yield "text"


def _avro_block_mentions(block: bytes, person: DataSubject) -> bool:
    """Search an Avro block. A weak name must be a whole value, so it must follow its zigzag-encoded length."""
    name = person.name.encode()
    return bytes([2 * len(name)]) + name in block if person.has_short_name else person.is_mentioned_in(block)


def _dataset_of(stores: Stores, key: str) -> Dataset | None:
    parts = key.split("/")
    return stores.policies.dataset(parts[1]) if len(parts) > 2 and parts[0] == "lake" else None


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
    codec, offset = b"null", 4
    while True:
        count, offset = _read_avro_long(data, offset)
        if count == 0:
            return codec, offset
        if count < 0:
            _, offset = _read_avro_long(data, offset)
        for _ in range(abs(count)):
            size, offset = _read_avro_long(data, offset)
            name, offset = bytes(data[offset : offset + size]), offset + size
            size, offset = _read_avro_long(data, offset)
            value, offset = bytes(data[offset : offset + size]), offset + size
            codec = value if name == b"avro.codec" else codec


def _read_avro_long(data: mmap.mmap, offset: int) -> tuple[int, int]:
    number, shift = 0, 0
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


def _scan_tables(stores: Stores, person: DataSubject) -> tuple[int, list[SubjectMention]]:
    count, hits = 0, []
    for _, database in list_databases(stores):
        with database.transaction("scan", database.name, read_only=True) as connection:
            bind_person(connection, person)
            tables = tables_with_text(connection, stores.policies.datasets)
            for table, columns in tables:
                for column, value_count in count_mentions(connection, table, columns, person.has_short_name):
                    hits.append(SubjectMention(table, f"{plural(value_count, 'value')} of column {column}"))
            hits += [
                SubjectMention(column, "planner statistics")
                for column in statistics_mentions(connection, stores.policies.datasets)
            ]
        count += len(tables)
    return count, hits
