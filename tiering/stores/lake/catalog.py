"""Adapt PyIceberg's SQL catalog so that an Iceberg commit can be part of a PostgreSQL transaction.

A commit through this catalog writes the new metadata files, but does not make them current. `tables.py` does that
later, by updating the catalog's pointer in the caller's transaction. Files are accessed through Tiering's S3 client,
and are never deleted here.
"""

from __future__ import annotations

import hashlib
import io
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Self

from cachetools import LRUCache
from pydantic import SecretStr
from pyiceberg.catalog import Catalog
from pyiceberg.catalog.sql import IcebergTables, SqlCatalog
from pyiceberg.exceptions import NoSuchTableError
from pyiceberg.io import FileIO, InputFile, OutputFile
from pyiceberg.manifest import DataFile, ManifestFile
from pyiceberg.serializers import FromInputFile
from pyiceberg.table import CommitTableResponse, Table, Transaction
from pyiceberg.table.metadata import TableMetadata, TableMetadataV2
from pyiceberg.table.snapshots import Operation
from pyiceberg.table.update import TableRequirement, TableUpdate
from pyiceberg.table.update.snapshot import _MergeAppendFiles, _OverwriteFiles
from pyiceberg.typedef import EMPTY_DICT, Identifier, Properties
from pyiceberg.utils.datetime import datetime_to_millis
from sqlalchemy import Engine, create_engine, select
from sqlalchemy.event import listen
from sqlalchemy.orm import Session

from tiering.errors import AlreadyExists, NotFound, NotReconciled
from tiering.model.buckets import describe_location, is_s3, strip_scheme
from tiering.stores.hints import MOVED_LAKE_HINT
from tiering.stores.objects.azure import AzureObjects
from tiering.stores.objects.lake_directory import LakeDirectory
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.ports import BeforeWrite, Bucket
from tiering.stores.postgres.liveness import SILENCE_SETTINGS
from tiering.stores.postgres.sessions import track_session
from tiering.stores.postgres.startup import open_session
from tiering.stores.postgres.urls import parse_url

CATALOG = "tiering"
"""The catalog name that external readers pass to `SqlCatalog(name, …)`."""

NAMESPACE = "lake"
CATALOG_SCHEMA = "tiering"

MANIFEST_FILES_MAX = 250
"""The number of files at which an Iceberg manifest is no longer merged with other manifests.

This limits how many entries must be rewritten when a file is added or removed.
"""

_DIRECTORY = "tiering.directory"
_AZURE = "adls.connection-string"
_CACHED_ENTRIES_MAX = 200_000
_SNAPSHOT_FIELDS = ("snapshots", "snapshot_log")


def open_catalog(database_url: SecretStr, objects: Bucket) -> StagingCatalog:
    """Connect to the catalog, creating its two tables if they do not exist."""
    parameters = {"application_name": "tiering", "connect_timeout": 5} | parse_url(database_url, "lake catalog")
    track = partial(track_session, url=database_url)
    settings = {"search_path": CATALOG_SCHEMA, "client_encoding": "UTF8", "statement_timeout": "0", **SILENCE_SETTINGS}
    connect = partial(open_session, parameters, settings, track)
    catalog = StagingCatalog(
        CATALOG,
        create_engine("postgresql+psycopg2://", creator=connect, pool_pre_ping=True),
        **{
            "warehouse": objects.location("iceberg"),
            "py-io-impl": f"{ObjectFiles.__module__}.{ObjectFiles.__name__}",
            "s3.endpoint": objects.endpoint_url,
            "s3.access-key-id": objects.access_key.get_secret_value(),
            "s3.secret-access-key": objects.secret_key.get_secret_value(),
            "s3.region": objects.region,
            _DIRECTORY: str(objects.root) if isinstance(objects, LakeDirectory) else "",
            _AZURE: objects.connection_string.get_secret_value() if isinstance(objects, AzureObjects) else "",
        },
    )
    catalog.guard = objects.guard
    listen(catalog.engine, "checkout", lambda connection, *_: track(connection))
    return catalog


class StagingCatalog(SqlCatalog):
    """An Iceberg SQL catalog whose commits write new metadata files without making them the current version.

    After a commit, `Table.metadata_location` refers to the new metadata, which other readers do not see yet. Metadata
    and manifests are immutable, so both are cached by location.
    """

    def __init__(self, name: str, engine: Engine, **properties: str) -> None:
        self._own_engine = engine
        super().__init__(name, uri=str(engine.url), **properties)
        self._metadata: LRUCache[str, TableMetadata] = LRUCache(16)
        self._data_files: LRUCache[str, tuple[DataFile, ...]] = LRUCache(
            _CACHED_ENTRIES_MAX, lambda files: 1 + len(files)
        )
        self._lock = threading.Lock()
        self.guard: BeforeWrite | None = None

    def _init_catalog(self) -> None:
        # The inherited engine has only a URI, which cannot pass session settings through a connection pooler.
        self.engine = self._own_engine
        super()._init_catalog()

    def _load_file_io(self, properties: Properties = EMPTY_DICT, location: str | None = None) -> FileIO:  # noqa: ARG002
        files = ObjectFiles({**self.properties, **properties})
        files.guard = self.guard
        return files

    def commit_table(
        self, table: Table, requirements: tuple[TableRequirement, ...], updates: tuple[TableUpdate, ...]
    ) -> CommitTableResponse:
        """Write the table's new Iceberg metadata file. Unlike the inherited method, do not point the catalog at it."""
        staged = self._update_and_stage_table(table, table.name(), requirements, updates)
        if staged.metadata == table.metadata:
            return _commit_response(table.metadata, table.metadata_location)
        self._write_metadata(staged.metadata, staged.io, staged.metadata_location)
        with self._lock:
            self._metadata[staged.metadata_location] = staged.metadata
        return _commit_response(staged.metadata, staged.metadata_location)

    def load_table(self, identifier: str | Identifier) -> Table:
        """Load the table's current metadata."""
        location = self.read_metadata_location(identifier)
        files = self._load_file_io(location=location)
        with self._lock:
            metadata = self._metadata.get(location)
        if metadata is None:
            metadata = FromInputFile.table_metadata(files.new_input(location))
            if isinstance(metadata, TableMetadataV2):
                metadata = _SharingMetadata.model_construct(metadata.model_fields_set, **dict(metadata))
            with self._lock:
                self._metadata[location] = metadata
        return Table(Catalog.identifier_to_tuple(identifier), metadata, location, files, self)

    def read_metadata_location(self, identifier: str | Identifier) -> str:
        """Return the table's current metadata location; NoSuchTableError if there is no such table."""
        namespace = Catalog.namespace_to_string(Catalog.namespace_from(identifier))
        with Session(self.engine) as session:
            location = session.scalar(
                select(IcebergTables.metadata_location).where(
                    IcebergTables.catalog_name == self.name,
                    IcebergTables.table_namespace == namespace,
                    IcebergTables.table_name == Catalog.table_name_from(identifier),
                )
            )
        if location is None:
            raise NoSuchTableError(f"no lake table {identifier}")
        return location

    def data_files(self, manifest: ManifestFile, files: FileIO) -> tuple[DataFile, ...]:
        """List the live data files in one manifest."""
        with self._lock:
            data_files = self._data_files.get(manifest.manifest_path)
        if data_files is None:
            data_files = tuple(entry.data_file for entry in manifest.fetch_manifest_entry(files, discard_deleted=True))
            # The cache raises ValueError for an entry that is larger than the whole cache.
            with self._lock, suppress(ValueError):
                self._data_files[manifest.manifest_path] = data_files
        return data_files


def manifest_may_hold(table: Table, manifest: ManifestFile, file: DataFile) -> bool:
    """Return whether a manifest's partition range includes a new file's partition; True if the range is unknown."""
    summaries = manifest.partitions or []
    if manifest.partition_spec_id != table.metadata.default_spec_id or len(summaries) != 1:
        return True
    bounds = (summaries[0].lower_bound, summaries[0].upper_bound)
    value = file.partition[0]
    if not (isinstance(value, int) and bounds[0] and bounds[1]):
        return True
    # Iceberg stores the bounds of an integer partition value in little-endian order.
    low, high = (int.from_bytes(bound or b"", "little", signed=True) for bound in bounds)
    return low <= value <= high


def expire_old_snapshots(table: Table, older_than: datetime) -> None:
    """Expire the Iceberg snapshots that are older than `older_than`, except the heads of branches and tags.

    PyIceberg scans all snapshots for each one that it removes, which is slow, so most are removed directly from the
    metadata first. PyIceberg only removes the snapshots that are still referenced, plus one more so that it has a
    change to commit.
    """
    metadata = table.metadata
    cutoff_ms = datetime_to_millis(older_than)
    heads = {ref.snapshot_id for ref in metadata.refs.values()}
    old_ids = [
        snapshot.snapshot_id
        for snapshot in metadata.snapshots
        if snapshot.timestamp_ms < cutoff_ms and snapshot.snapshot_id not in heads
    ]
    expired_ids = set(old_ids[:-1])
    expired_ids -= {
        snapshot.parent_snapshot_id for snapshot in metadata.snapshots if snapshot.snapshot_id not in expired_ids
    }
    expired_ids -= {file.snapshot_id for file in metadata.statistics}
    kept_entries = {}
    for name in _SNAPSHOT_FIELDS:
        kept_entries[name] = [entry for entry in getattr(metadata, name) if entry.snapshot_id not in expired_ids]
    table.metadata = metadata.model_copy(update=kept_entries)
    table.maintenance.expire_snapshots().older_than(older_than).commit()


def _commit_response(metadata: TableMetadata, location: str) -> CommitTableResponse:
    return CommitTableResponse.model_validate({"metadata": metadata, "metadata-location": location})


class _SharingMetadata(TableMetadataV2):
    """Iceberg table metadata whose deep copies share the snapshot objects instead of copying them.

    Sharing is safe because snapshots are immutable. It saves time because pyiceberg copies the metadata several times
    per commit, and a table can have thousands of snapshots after ten years of data have been moved in one day.
    """

    def __deepcopy__(self, memo: dict[int, Any] | None = None) -> Self:
        shared = {name: list(getattr(self, name)) for name in (*_SNAPSHOT_FIELDS, "metadata_log")}
        rest = self.model_copy(update={name: [] for name in shared})
        return TableMetadataV2.__deepcopy__(rest, memo).model_copy(update=shared)


class QuickTransaction(Transaction):
    """An Iceberg transaction that caches the table metadata between changes.

    The base class copies the whole metadata on every read, about fifteen times per commit. With 200 snapshots, this
    copying took most of the commit time.
    """

    def __init__(self, table: Table) -> None:
        super().__init__(table, autocommit=False)
        self._known: tuple[int, TableMetadata] = (0, table.metadata)

    @property
    def table_metadata(self) -> TableMetadata:
        """The metadata with the changes so far applied."""
        if self._known[0] != len(self._updates):
            self._known = (len(self._updates), super().table_metadata)
        return self._known[1]


class AppendSnapshot(_MergeAppendFiles):
    """Creates an Iceberg snapshot that adds files, and leaves full manifests out when it merges manifests.

    The base class merges by size in bytes, which can rewrite years of manifest entries on every twentieth commit.
    """

    def __init__(self, transaction: Transaction, io: FileIO) -> None:
        super().__init__(Operation.APPEND, transaction, io)

    def _process_manifests(self, manifests: list[ManifestFile]) -> list[ManifestFile]:
        full_manifests = []
        for manifest in manifests:
            file_count = (manifest.added_files_count or 0) + (manifest.existing_files_count or 0)
            if file_count >= MANIFEST_FILES_MAX:
                full_manifests.append(manifest)
        small_manifests = [manifest for manifest in manifests if manifest not in full_manifests]
        return super()._process_manifests(small_manifests) + full_manifests


class OverwriteSnapshot(_OverwriteFiles):
    """Creates an Iceberg snapshot that removes files, and opens only the manifests that list those files.

    The base class selects manifests by partition range and decodes each twice. It also shares a stateful evaluator
    between threads, which can cause an existing file to be reported as missing.
    """

    def __init__(self, transaction: Transaction, io: FileIO, catalog: StagingCatalog) -> None:
        super().__init__(Operation.OVERWRITE, transaction, io)
        self._catalog = catalog

    def _build_manifest_evaluator(self, spec_id: int) -> Callable[[ManifestFile], bool]:  # noqa: ARG002
        return lambda manifest: not self._deleted_data_files.isdisjoint(self._catalog.data_files(manifest, self._io))


class ObjectFiles(FileIO):
    """Lets PyIceberg access files through Tiering's S3 client, which pools connections and never overwrites objects."""

    guard: BeforeWrite | None = None

    def _open_bucket(self, location: str) -> Bucket:
        properties = self.properties
        bucket = strip_scheme(properties["warehouse"]).removesuffix("/iceberg")
        path = strip_scheme(location)
        # After the lake has moved, the metadata names the old bucket until a reconciliation rebuilds the table.
        if not path.startswith(f"{bucket}/"):
            if not (is_s3(bucket) and is_s3(path)):
                cause = f"this file is not in the configured {describe_location(bucket)}"
                raise NotReconciled("read", location, cause, MOVED_LAKE_HINT)
            bucket = path.partition("/")[0]
        if properties.get(_DIRECTORY):
            return LakeDirectory(Path(properties[_DIRECTORY]), recorded_path=bucket, guard=self.guard)
        if not is_s3(bucket):
            return AzureObjects(bucket, SecretStr(properties[_AZURE]), guard=self.guard)
        keys = SecretStr(properties["s3.access-key-id"]), SecretStr(properties["s3.secret-access-key"])
        return S3Objects(properties["s3.endpoint"], bucket, *keys, properties["s3.region"], guard=self.guard)

    def new_input(self, location: str) -> InputFile:
        """Return an object to read."""
        return _File(location, self._open_bucket(location))

    def new_output(self, location: str) -> OutputFile:
        """Return an S3 object for PyIceberg to write.

        Only the configured bucket is accepted, because the ownership check before each write covers no other bucket.
        """
        configured = self._open_bucket(self.properties["warehouse"])
        if not location.startswith(configured.location("iceberg/")):
            cause = f"this location is not in the configured {describe_location(configured.bucket)}"
            raise NotReconciled("write", location, cause, MOVED_LAKE_HINT)
        return _File(location, configured)

    def delete(self, location: str | InputFile | OutputFile) -> None:
        """Do nothing. PyIceberg calls this after a failed commit, but only Tiering's cleanup job may delete files."""


class _ObjectCache:
    """An LRU cache of small objects. Objects are write-once, so entries never go stale."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes: LRUCache[tuple[Bucket, str], bytes] = LRUCache(bytes_max, len)
        self._lock = threading.Lock()

    def get(self, objects: Bucket, key: str) -> bytes | None:
        with self._lock:
            return self._bytes.get((objects, key))

    def put(self, objects: Bucket, key: str, data: bytes) -> None:
        with self._lock:
            if len(data) <= self._bytes.maxsize // 4:
                self._bytes[objects, key] = data


_object_cache = _ObjectCache(16 << 20)


class _File(InputFile, OutputFile):
    def __init__(self, location: str, objects: Bucket) -> None:
        super().__init__(location)
        self._objects = objects
        self._key = objects.key(location)
        self._size: int | None = None

    def __len__(self) -> int:
        if self._size is None:
            self._size = self._objects.stat(self._key).size
        return self._size

    def exists(self) -> bool:
        try:
            return len(self) >= 0
        except NotFound:
            return False

    def open(self, seekable: bool = True) -> Any:
        # Parquet is read in ranges. Metadata, manifests and manifest lists are small and are read whole.
        if self._key.endswith(".parquet"):
            file = self._objects.open(self._key)
            self._size = file.seek(0, io.SEEK_END)
            file.seek(0)
            return file
        data = _object_cache.get(self._objects, self._key)
        if data is None:
            buffer = io.BytesIO()
            try:
                self._objects.fetch(self._key, buffer)
            except NotFound as exc:
                hint = (
                    "After a restore or failover, run `tiering reconcile`. To list the missing files, run `tiering "
                    "fsck`."
                )
                raise NotFound("read", self.location, "this Iceberg metadata file is missing", hint) from exc
            data = buffer.getvalue()
            _object_cache.put(self._objects, self._key, data)
        return io.BytesIO(data)

    def to_input_file(self) -> InputFile:
        return self

    def create(self, overwrite: bool = False) -> Any:
        return _Upload(self._objects, self._key)


class _Upload(io.BytesIO):
    """Buffer a small object and upload it when it is closed without an error."""

    def __init__(self, objects: Bucket, key: str) -> None:
        super().__init__()
        self._objects = objects
        self._key = key

    def __exit__(self, *error: Any) -> None:
        if error[0] is not None:
            # Objects are write-once, so a partial file is discarded instead of uploaded.
            super().close()
        else:
            self.close()

    def close(self) -> None:
        if not self.closed:
            data = self.getvalue()
            super().close()
            sha256 = hashlib.sha256(data).hexdigest()
            try:
                self._objects.put_new(self._key, io.BytesIO(data), len(data), sha256)
            except AlreadyExists:
                # Names are random, so this is normally a retry that found its own first attempt.
                if self._objects.stat(self._key).sha256 != sha256:
                    raise
            _object_cache.put(self._objects, self._key, data)
