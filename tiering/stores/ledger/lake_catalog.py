"""Read and update the Iceberg catalog's metadata pointers, and list the Parquet files that Tiering refers to.

The catalog's tables are in the PostgreSQL schema `tiering`, together with Tiering's own metadata tables.
"""

from __future__ import annotations

from collections.abc import Collection

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import Postgres, execute, fetch

_SWAP_POINTER = """
    UPDATE tiering.iceberg_tables SET metadata_location = %(new)s, previous_metadata_location = %(old)s
    WHERE catalog_name = %(catalog)s AND table_namespace = %(namespace)s AND table_name = %(dataset)s
      AND metadata_location = %(old)s
"""


_POINTERS = "SELECT table_name, metadata_location FROM tiering.iceberg_tables ORDER BY table_name"
_REFERENCED_FILES = """
    SELECT location, size_bytes, sha256, true FROM tiering.unit WHERE tier = 'cold'
    UNION ALL SELECT location, size_bytes, sha256, true FROM tiering.joined
    UNION ALL SELECT location, size_bytes, NULL, false FROM tiering.trash WHERE store = 'lake' AND reclaimed_at IS NULL
"""


def read_table_pointers(database: Postgres) -> dict[str, str]:
    """Return the location of the current metadata file of every Iceberg table, by dataset."""
    with database.transaction("read", "lake catalog", read_only=True) as connection:
        if fetch(connection, "SELECT to_regclass('tiering.iceberg_tables')") == [(None,)]:
            return {}
        return {str(name): str(location) for name, location in fetch(connection, _POINTERS)}


def swap_table_pointer(connection: Connection, catalog: str, namespace: str, dataset: str, old: str, new: str) -> bool:
    """Point a table at new metadata by compare-and-set. Return False if it no longer points at `old`."""
    arguments = {"catalog": catalog, "namespace": namespace, "dataset": dataset, "old": old, "new": new}
    return execute(connection, _SWAP_POINTER, arguments) == 1


def forget_lake_table(connection: Connection, dataset: str) -> None:
    """Remove a dataset's Iceberg table from the catalog. No data file is touched."""
    statement = "DELETE FROM tiering.iceberg_tables WHERE table_namespace = 'lake' AND table_name = %s"
    execute(connection, statement, (dataset,))


def list_unit_files(connection: Connection, dataset: str, locations: Collection[str]) -> list[tuple[str, int, int]]:
    """List (location, size in bytes, row count) for the given Parquet files of a dataset, oldest data first."""
    return fetch(
        connection,
        """SELECT location, size_bytes, row_count FROM tiering.unit
           WHERE dataset = %s AND tier = 'cold' AND location = ANY(%s) ORDER BY begin_at""",
        (dataset, list(locations)),
    )


def list_referenced_files(connection: Connection) -> list[tuple[str, int, str | None, bool]]:
    """List every Parquet file that Tiering refers to: current files, compacted files and old files kept for undo.

    Each entry holds the location, the size in bytes, the SHA-256, and whether the file contains current rows.
    """
    return fetch(connection, _REFERENCED_FILES)
