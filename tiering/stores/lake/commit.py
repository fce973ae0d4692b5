"""Add and remove the Parquet files of an Iceberg table. Every move, undo and erasure uses this module to do so."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from psycopg2.extensions import connection as Connection

from tiering.stores.advisory_locks import Lock
from tiering.stores.lake.file import LakeFile
from tiering.stores.ledger.compacted import forget_compacted, list_compacted
from tiering.stores.ledger.lake_catalog import list_unit_files
from tiering.stores.postgres.connection import take_advisory_lock

if TYPE_CHECKING:
    from tiering.stores.lake.tables import IcebergLake


def lock_publisher(connection: Connection, dataset: str) -> None:
    """Take the advisory lock that allows only one commit to a dataset's Iceberg table at a time.

    Without the lock, one of two concurrent commits would fail and have to write its metadata again.
    """
    take_advisory_lock(connection, Lock.PUBLISH.format(dataset))


def change_files(
    connection: Connection,
    lake: IcebergLake,
    dataset: str,
    *,
    add: Sequence[LakeFile] = (),
    remove: Collection[str] = (),
) -> None:
    """Add and remove Parquet files in one Iceberg commit, inside the caller's transaction.

    If a file to remove was combined with others into a compacted file, the compacted file is removed instead. The other
    files that it contained are then added back individually.

    Raises:
        CommitConflict: Another process changed the Iceberg table first.
        NotFound: A file to remove is not in the Iceberg table, either directly or as part of a compacted file.
    """
    lock_publisher(connection, dataset)
    removed = set(remove)
    dissolved = [file for file in list_compacted(connection, dataset) if removed & set(file.parts)]
    parts = {part for file in dissolved for part in file.parts}
    republished = [LakeFile(*row) for row in list_unit_files(connection, dataset, parts - removed)]
    unpublished = [*(removed - parts), *(file.location for file in dissolved)]
    staged = lake.stage(dataset, add=[*add, *republished], remove=unpublished)
    lake.apply(connection, staged)
    for file in dissolved:
        forget_compacted(connection, file)
