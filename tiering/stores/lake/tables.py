"""Manage the cold tier's Iceberg tables, and commit changes to them inside a PostgreSQL transaction.

A commit has two phases. First, `stage` writes manifests and metadata to S3, where readers do not see them yet. Then
`apply` points the catalog at the new metadata, in the same transaction that updates Tiering's own records. A crash or
rollback in between only leaves unreferenced files.

This module neither writes data files nor deletes anything. The cleanup job deletes unreferenced files.
"""

from __future__ import annotations

import uuid
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime

import psycopg2
from psycopg2.extensions import connection as Connection
from pyiceberg.exceptions import NoSuchTableError, TableAlreadyExistsError, ValidationError
from pyiceberg.manifest import DataFile, ManifestContent, ManifestFile
from pyiceberg.serializers import ToOutputFile
from pyiceberg.table import Table
from pyiceberg.table.metadata import TableMetadata, TableMetadataV2
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER
from pyiceberg.table.update import (
    AddPartitionSpecUpdate,
    AddSchemaUpdate,
    SetCurrentSchemaUpdate,
    SetDefaultSpecUpdate,
    SetPropertiesUpdate,
    TableUpdate,
)
from pyiceberg.types import UUIDType
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from tiering.errors import AlreadyExists, CommitConflict, NotFound, SettingsError
from tiering.model import Column, Span
from tiering.stores.advisory_locks import LAKE_CATALOG_KEY
from tiering.stores.arrow.types import EXACT_FIELD_ID
from tiering.stores.hints import FSCK_HINT, RETRY_HINT
from tiering.stores.lake.catalog import (
    CATALOG,
    NAMESPACE,
    AppendSnapshot,
    OverwriteSnapshot,
    QuickTransaction,
    StagingCatalog,
    expire_old_snapshots,
    manifest_may_hold,
    open_catalog,
)
from tiering.stores.lake.data_files import describe_data_file
from tiering.stores.lake.file import LakeFile
from tiering.stores.lake.schema import (
    NO_PURGE,
    evolve_schema,
    lake_schema,
    next_partition_spec,
    partition_spec,
    table_properties,
)
from tiering.stores.ledger.lake_catalog import swap_table_pointer
from tiering.stores.ports import Bucket
from tiering.stores.postgres.connection import Postgres, execute, fetch_value, map_errors, translate_error

_EVOLVE_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class StagedCommit:
    """An Iceberg commit whose metadata has been written to S3, but is not yet visible to readers.

    Applying the commit switches the catalog from `old_location` to `new_location`.
    """

    dataset: str
    old_location: str
    new_location: str


class IcebergLake:
    """The Iceberg tables in one S3 bucket. Their catalog is in the schema `tiering` of the warm database.

    The class is thread-safe, and creating an instance makes no network call. Every method may raise `StoreUnavailable`
    (temporary) or `AccessDenied` (permanent). Methods that take a dataset raise `NotFound` if the dataset has no
    Iceberg table.
    """

    def __init__(self, database: Postgres, objects: Bucket) -> None:
        self._database = database
        self._objects = objects
        self._opened: tuple[int, StagingCatalog] | None = None

    def ensure_table(self, dataset: str, columns: tuple[Column, ...], unit: Span, time_column: str) -> None:
        """Create the dataset's Iceberg table, or update its schema. Repeated and concurrent calls are safe.

        Raises:
            SchemaMismatch: the table exists and a column changed incompatibly.
        """
        try:
            self.evolve(dataset, columns)
            self._update_partition_spec(dataset, unit, time_column)
            return
        except NotFound:
            schema = lake_schema(dataset, columns)

        spec = partition_spec(unit, schema, time_column)
        location = self._objects.location(self.metadata_prefix(dataset).rstrip("/"))
        # catalog.create_table() would renumber the fields, but the Parquet files have the ledger's field ids.
        metadata = TableMetadataV2.model_validate(
            {
                "location": location,
                "table-uuid": uuid.uuid4(),
                "schemas": [schema],
                "current-schema-id": schema.schema_id,
                "last-column-id": schema.highest_field_id,
                "partition-specs": [spec],
                "default-spec-id": spec.spec_id,
                "last-partition-id": spec.last_assigned_field_id,
                "sort-orders": [UNSORTED_SORT_ORDER],
                "default-sort-order-id": UNSORTED_SORT_ORDER.order_id,
                "properties": table_properties(schema),
            }
        )
        metadata_location = f"{location}/metadata/00000-{uuid.uuid4()}.metadata.json"
        with _map_errors("create lake table", dataset):
            files = self._catalog._load_file_io(location=metadata_location)
            ToOutputFile.table_metadata(metadata, files.new_output(metadata_location))
            try:
                self._catalog.register_table((NAMESPACE, dataset), metadata_location)
            except TableAlreadyExistsError:
                # Another run has created the table meanwhile, possibly with other columns.
                self.evolve(dataset, columns)

    def _update_partition_spec(self, dataset: str, unit: Span, time_column: str) -> None:
        """Update the table's partition spec if the time column has changed.

        The policy may change the time column while the table has no files.
        """
        table = self._load_table(dataset)
        source_id = table.schema().find_field(time_column).field_id
        if all(field.source_id == source_id for field in table.spec().fields):
            return
        spec = next_partition_spec(unit, table.metadata, time_column)
        updates: list[TableUpdate] = [] if spec.spec_id in table.specs() else [AddPartitionSpecUpdate(spec=spec)]
        updates.append(SetDefaultSpecUpdate.model_validate({"spec-id": spec.spec_id}))
        with _map_errors("evolve lake table", dataset):
            staged = self._catalog.commit_table(table, (), tuple(updates))
        self.publish(StagedCommit(dataset, table.metadata_location, staged.metadata_location))

    def evolve(self, dataset: str, columns: tuple[Column, ...]) -> bool:
        """Apply added, widened and renamed columns to the Iceberg table, and return whether anything changed.

        Raises:
            SchemaMismatch: a column changed incompatibly. Nothing was changed.
            CommitConflict: three attempts conflicted with other commits. Nothing was changed.
        """
        for _ in range(_EVOLVE_ATTEMPTS - 1):
            try:
                return self._evolve_schema_once(dataset, columns)
            except CommitConflict:
                continue  # most likely another run just made the same change
        return self._evolve_schema_once(dataset, columns)

    def forbid_purge(self, dataset: str) -> None:
        """Stop other Iceberg engines from deleting the table's files, by setting `gc.enabled` to false.

        A new table has the property, but another engine can remove it.
        """
        table = self._load_table(dataset)
        if not NO_PURGE.items() <= table.properties.items():
            with _map_errors("protect lake table", dataset):
                staged = self._catalog.commit_table(table, (), (SetPropertiesUpdate(updates=NO_PURGE),))
            self.publish(StagedCommit(dataset, table.metadata_location, staged.metadata_location))

    def field_ids(self, dataset: str) -> dict[str, int]:
        """Return the field id of every column that the table has ever had, by its latest name."""
        ids: dict[str, int] = {}
        for schema in sorted(self._load_table(dataset).metadata.schemas, key=lambda schema: schema.schema_id):
            ids |= {field.name: field.field_id for field in schema.fields if field.field_id != EXACT_FIELD_ID}
        return ids

    def partition_transform(self, dataset: str) -> str:
        """Return the partition transform: "day", "month", "year", or "" for an unpartitioned table."""
        names = [str(field.transform) for field in self._load_table(dataset).spec().fields]
        return names[0] if names else ""

    def stage(self, dataset: str, *, add: Iterable[LakeFile] = (), remove: Iterable[str] = ()) -> StagedCommit:
        """Write the metadata for an Iceberg commit that adds and removes files, without making the commit visible yet.

        Only the footer of an added file is read. If the commit is never applied, its objects are orphans.

        Raises:
            AlreadyExists: a file to add is already in the table.
            NotFound: a file to remove is not in the table, or a file to add is not in the store.
            CorruptCopy: a file to add is not Parquet, or has a different size or row count than given.
            SchemaMismatch: a file to add has different columns than the table, or spans partitions.
        """
        table = self._load_table(dataset)
        distinct_files = {file.location: file for file in add}
        added = [describe_data_file(table, file) for file in distinct_files.values()]
        removed = self._find_data_files(table, list(remove))
        # A name identifies its content, and so one partition. Manifests of other partitions are not read.
        live_files = self._live_data_files(
            table, lambda manifest: any(manifest_may_hold(table, manifest, file) for file in added)
        )
        if duplicates := {file.file_path for file in added} & {file.file_path for file in live_files}:
            raise AlreadyExists(
                "add to lake", min(duplicates), f"the file is already in lake table {dataset}", FSCK_HINT
            )

        old_location = table.metadata_location
        with (
            _map_errors("stage lake commit", dataset),
            QuickTransaction(table) as transaction,
            OverwriteSnapshot(transaction, table.io, self._catalog)
            if removed
            else AppendSnapshot(transaction, table.io) as snapshot,
        ):
            for data_file in added:
                snapshot.append_data_file(data_file)
            for data_file in removed:
                snapshot.delete_data_file(data_file)
        return StagedCommit(dataset, old_location, table.metadata_location)

    def apply(self, connection: Connection, staged: StagedCommit) -> None:
        """Make a prepared Iceberg commit current. Readers see the change when the caller's transaction commits.

        This runs one UPDATE, which waits up to `lock_timeout` for another transaction that changes the same table. A
        commit is prepared from the last committed state, so a transaction can apply only one commit per dataset. To
        change several files, put them in one commit.

        Raises:
            CommitConflict: The table has changed since the commit was prepared. The caller must roll back and call
                `stage` again.
        """
        self._database.fence.note_lake_commit(staged.dataset)
        with map_errors("commit to lake", staged.dataset):
            is_swapped = swap_table_pointer(
                connection, CATALOG, NAMESPACE, staged.dataset, staged.old_location, staged.new_location
            )
        if not is_swapped:
            raise CommitConflict(
                "commit to lake",
                staged.dataset,
                "another process changed the Iceberg table after this commit was prepared",
                RETRY_HINT,
            )

    def publish(self, staged: StagedCommit) -> None:
        """Make a prepared Iceberg commit visible, in a transaction of its own. The errors are the same as for
        `apply`.
        """
        with self._database.transaction("commit to lake", staged.dataset) as connection:
            self.apply(connection, staged)

    def files(self, dataset: str) -> tuple[LakeFile, ...]:
        """List the data files of the current snapshot."""
        files = self._live_data_files(self._load_table(dataset))
        return tuple(
            LakeFile(file.file_path, file.file_size_in_bytes, file.record_count, len(file.split_offsets or ()))
            for file in files
        )

    def files_without_columns(self, dataset: str, field_ids: set[int]) -> set[str]:
        """Return the locations of the current snapshot's data files that lack any of these columns."""
        files = self._live_data_files(self._load_table(dataset))
        return {file.file_path for file in files if not field_ids <= set(file.column_sizes or ())}

    def files_with_uuid_bounds(self, dataset: str) -> set[str]:
        """Return the locations of the current snapshot's data files that record bounds for a UUID column.

        Spark misses rows in such files when it filters by UUID.
        """
        table = self._load_table(dataset)
        uuid_ids = {field.field_id for field in table.schema().fields if isinstance(field.field_type, UUIDType)}
        files = self._live_data_files(table) if uuid_ids else ()
        return {file.file_path for file in files if uuid_ids & set(file.lower_bounds or ())}

    def is_same_table(self, dataset: str, other: TableMetadata) -> bool:
        """Return whether `other` describes the dataset's Iceberg table, judging by its UUID or its location.

        Either match is enough, because a failover changes the location and a rebuild changes the UUID.
        """
        metadata = self._load_table(dataset).metadata
        return other.table_uuid == metadata.table_uuid or other.location == metadata.location

    def metadata_location(self, dataset: str) -> str:
        """Return the location of the table's current metadata, as passed to DuckDB's `iceberg_scan`."""
        with _map_errors("locate lake table", dataset):
            return self._catalog.read_metadata_location((NAMESPACE, dataset))

    def metadata_prefix(self, dataset: str) -> str:
        """Return the key prefix of the table's metadata, manifests and manifest lists, including staged ones."""
        return f"iceberg/{dataset}/"

    def exists(self, dataset: str) -> bool:
        """Return whether the dataset has an Iceberg table."""
        try:
            self.metadata_location(dataset)
        except NotFound:
            return False
        return True

    def datasets(self) -> tuple[str, ...]:
        """List the datasets that have an Iceberg table."""
        with _map_errors("list lake tables", NAMESPACE):
            return tuple(sorted(name for _, name in self._catalog.list_tables(NAMESPACE)))

    def current_metadata(self, dataset: str) -> list[str]:
        """List the metadata file, manifest list and manifests that a reader of the current snapshot opens."""
        table = self._load_table(dataset)
        if (snapshot := table.current_snapshot()) is None:
            return [table.metadata_location]
        with _reading_metadata("read manifests", dataset):
            manifests = [manifest.manifest_path for manifest in snapshot.manifests(table.io)]
        return [table.metadata_location, snapshot.manifest_list, *manifests]

    def snapshot_files(self, dataset: str) -> frozenset[str]:
        """Return the location of every file that a reader of the Iceberg table may still open.

        This includes the data files, manifests and manifest lists of every snapshot, and the current and logged
        metadata files. Files of commits that are still being prepared are not included. Only their young age protects
        them from cleanup.
        """
        table = self._load_table(dataset)
        locations = {table.metadata_location, *(entry.metadata_file for entry in table.metadata.metadata_log)}
        locations |= {statistics.statistics_path for statistics in table.metadata.statistics}
        with _reading_metadata("list lake objects", dataset):
            manifests = dict[str, ManifestFile]()  # mostly shared between snapshots, so decode each once
            for snapshot in table.metadata.snapshots:
                locations.add(snapshot.manifest_list)
                manifests |= {manifest.manifest_path: manifest for manifest in snapshot.manifests(table.io)}
            for path, manifest in manifests.items():
                locations.add(path)
                locations |= {file.file_path for file in self._catalog.data_files(manifest, table.io)}
        return frozenset(locations)

    def expire_snapshots(self, dataset: str, older_than: datetime) -> int:
        """Expire Iceberg snapshots created before `older_than`, except the current one, and return their number.

        Only the metadata changes, in a transaction of its own. The cleanup job deletes the unreferenced files later.

        Raises:
            CommitConflict: There was a concurrent commit. Nothing was changed.
        """
        if older_than.tzinfo is None:
            raise ValueError("older_than needs a time zone: pyiceberg would take local time for UTC")
        table = self._load_table(dataset)
        old_location = table.metadata_location
        count = len(table.metadata.snapshots)
        with _map_errors("expire snapshots", dataset):
            expire_old_snapshots(table, older_than)
        if table.metadata_location == old_location:
            return 0
        self.publish(StagedCommit(dataset, old_location, table.metadata_location))
        return count - len(table.metadata.snapshots)

    def close(self) -> None:
        """Close idle connections; the object stays usable."""
        self._database.close()
        if self._opened is not None:
            self._opened[1].engine.dispose()

    @property
    def _catalog(self) -> StagingCatalog:
        """The catalog. It is reopened when a password changes, because its connections keep the old one."""
        credentials_hash = hash((self._database.url, self._objects.access_key, self._objects.secret_key))
        if self._opened is None or self._opened[0] != credentials_hash:
            self._opened = credentials_hash, self._open_catalog()
        return self._opened[1]

    def _open_catalog(self) -> StagingCatalog:
        """Open the catalog, creating its schema, tables and namespace if they do not exist."""
        with self._database.transaction("open lake catalog", NAMESPACE) as connection:
            execute(connection, "SELECT pg_advisory_xact_lock(%s)", (LAKE_CATALOG_KEY,))
            if fetch_value(connection, "SELECT to_regnamespace('tiering')") is None:
                # Commit now: the catalog creates its tables in this schema over its own connection.
                execute(connection, "CREATE SCHEMA tiering")
                connection.commit()
                # The commit has released the lock.
                execute(connection, "SELECT pg_advisory_xact_lock(%s)", (LAKE_CATALOG_KEY,))
            catalog = open_catalog(self._database.url, self._objects)
            if not catalog.namespace_exists(NAMESPACE):
                catalog.create_namespace(NAMESPACE)
            return catalog

    def _evolve_schema_once(self, dataset: str, columns: tuple[Column, ...]) -> bool:
        table = self._load_table(dataset)
        next_id = 1 + max(old_schema.schema_id for old_schema in table.metadata.schemas)
        schema = evolve_schema(dataset, table.schema(), columns, next_id)
        if schema.fields == table.schema().fields:
            return False
        updates = (
            AddSchemaUpdate(schema=schema),
            SetCurrentSchemaUpdate(),  # the one just added
            SetPropertiesUpdate(updates=table_properties(schema)),
        )
        with _map_errors("evolve lake table", dataset):
            staged = self._catalog.commit_table(table, (), updates)
        self.publish(StagedCommit(dataset, table.metadata_location, staged.metadata_location))
        return True

    def _load_table(self, dataset: str) -> Table:
        with _reading_metadata("open lake table", dataset):
            return self._catalog.load_table((NAMESPACE, dataset))

    def _live_data_files(
        self, table: Table, is_wanted: Callable[[ManifestFile], bool] = lambda _: True
    ) -> Iterator[DataFile]:
        """Yield the current snapshot's data files, from the manifests that `is_wanted` accepts."""
        snapshot = table.current_snapshot()
        with _reading_metadata("read manifests", table.name()[-1]):
            for manifest in snapshot.manifests(table.io) if snapshot else ():
                if manifest.content == ManifestContent.DATA and is_wanted(manifest):
                    yield from self._catalog.data_files(manifest, table.io)

    def _find_data_files(self, table: Table, locations: Sequence[str]) -> list[DataFile]:
        """Return the manifest entries of the files to remove."""
        live_files = {data_file.file_path: data_file for data_file in self._live_data_files(table)} if locations else {}
        for location in locations:
            if location not in live_files:
                raise NotFound(
                    "remove from lake", location, f"the file is not in lake table {table.name()[-1]}", FSCK_HINT
                )
        return [live_files[location] for location in locations]


@contextmanager
def _reading_metadata(operation: str, dataset: str) -> Iterator[None]:
    """Report metadata that cannot be parsed as missing. It is derived from the ledger, and can be built again."""
    try:
        with _map_errors(operation, dataset):
            yield
    except (ValueError, LookupError, TypeError, EOFError, zlib.error, ValidationError) as exc:
        cause = f"a metadata file of its Iceberg table is damaged ({type(exc).__name__})"
        raise NotFound(operation, dataset, cause, "Run `tiering reconcile`, which builds the metadata again.") from exc


@contextmanager
def _map_errors(operation: str, dataset: str) -> Iterator[None]:
    """Translate exceptions from PyIceberg and the catalog database into Tiering's errors."""
    try:
        with map_errors(operation, dataset):
            yield
    except NoSuchTableError as exc:
        raise NotFound(
            operation, dataset, "the dataset has no lake table", "Run `tiering install` to create it."
        ) from exc
    except DBAPIError as exc:  # SQLAlchemy wraps the driver's exceptions
        cause = exc.orig if isinstance(exc.orig, psycopg2.Error) else psycopg2.OperationalError(str(exc.orig))
        raise translate_error(cause, operation, dataset) from exc
    except SQLAlchemyError as exc:
        raise SettingsError(
            operation,
            dataset,
            type(exc).__name__,
            "Check TIERING_WARM_PG_URL, which points to the database of the Iceberg catalog.",
        ) from exc
