"""Keep the bytes of a Parquet file in a PostgreSQL table, as a second copy of rows that were exported in place.

The table is an ordinary old copy in `tier_trash`, so backups and replicas have it, and the cleanup job drops it. It is
recognized by its column `BYTES_COLUMN`. The functions run in the caller's transaction.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from typing import IO

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.postgres.connection import execute_format, fetch, fetch_one, fetch_value, identifier
from tiering.stores.postgres.partitions import described_columns, regclass

BYTES_COLUMN = "tiering parquet bytes"
PART_BYTES = 1 << 20
_LABELS = "tiering labels "
_VALUES = "tiering values "
_DAMAGED = "this second copy of a Parquet file does not match its checksums"
_DAMAGED_HINT = (
    "To check the file on S3, run `tiering fsck --deep`. If that file is intact, `tiering sweep` deletes the second "
    "copy after the undo window. An erasure can then be run again."
)

_SAVED_FILES = f"""SELECT 'tier_trash.' || relname FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
                   WHERE relnamespace = to_regnamespace('tier_trash') AND relkind = 'r'
                     AND attname = '{BYTES_COLUMN}'"""


def save_file(connection: Connection, table: str, file: IO[bytes]) -> None:
    """Create `table`, and fill it with the contents of a file. Raise CorruptCopy if the server received other bytes."""
    # The file is already compressed, and the table hardly changes, so compression and autovacuum would gain nothing.
    create = """CREATE TABLE {0} (part integer NOT NULL, sha256 bytea NOT NULL, {1} bytea NOT NULL)
                    WITH (autovacuum_enabled = false);
                ALTER TABLE {0} ALTER {1} SET STORAGE EXTERNAL"""
    column = sql.Identifier(BYTES_COLUMN)
    execute_format(connection, create, table, column)
    allow_published_writes(connection, table)
    # As a parameter, the bytes would be sent in hex, which costs the server several times the CPU time.
    copy = sql.SQL("COPY {} FROM STDIN (FORMAT binary)").format(identifier(table))
    for number, part in enumerate(iter(partial(file.read, PART_BYTES), b"")):
        with connection.cursor() as cursor:
            cursor.copy_expert(copy, BytesIO(_encode_part(number, part)), size=PART_BYTES)
    is_intact = sql.SQL("SELECT bool_and(sha256({}) = sha256) FROM {}").format(column, identifier(table))
    if not fetch_value(connection, is_intact):
        raise errors.CorruptCopy("save a file in", table, _DAMAGED, "Check the server's disks and the network link.")


def allow_published_writes(connection: Connection, table: str) -> None:
    """Let a table without a key be updated and deleted from, even if a publication FOR ALL TABLES includes it."""
    execute_format(connection, "ALTER TABLE {} REPLICA IDENTITY FULL", table)


def _encode_part(number: int, part: bytes) -> bytes:
    """Return one row of a saved file's table in PostgreSQL's binary COPY format, with the header and the trailer."""
    values = [struct.pack("!i", number), hashlib.sha256(part).digest(), part]
    fields = b"".join(struct.pack("!i", len(value)) + value for value in values)
    return b"PGCOPY\n\xff\r\n\0" + struct.pack("!iih", 0, 0, len(values)) + fields + struct.pack("!h", -1)


def read_file(connection: Connection, table: str, file: IO[bytes]) -> None:
    """Write the file that `table` holds to `file`, and rewind it. Raise CorruptCopy if a part is damaged or missing."""
    part_count = fetch_value(connection, sql.SQL("SELECT count(*) FROM {}").format(identifier(table)))
    select = sql.SQL("SELECT sha256, {} FROM {} WHERE part = %s").format(
        sql.Identifier(BYTES_COLUMN), identifier(table)
    )
    for number in range(max(1, part_count)):
        row = fetch_one(connection, select, (number,))
        if row is None or hashlib.sha256(row[1]).digest() != bytes(row[0]):
            raise errors.CorruptCopy("read the file in", table, _DAMAGED, _DAMAGED_HINT)
        file.write(row[1])
    file.flush()
    file.seek(0)


@dataclass(frozen=True, slots=True)
class SavedEnum:
    """An enum column of a saved file: its labels in the file, and the same labels and the type as they are named now.

    `pg_type` is empty if the type has been dropped.
    """

    file_labels: list[str]
    present_labels: list[str]
    pg_type: str


def save_enums(connection: Connection, table: str, enums: Mapping[int, str]) -> None:
    """Record the labels of a saved file's enum columns, given the enum type of each by field ID.

    The file has the labels as text. They are therefore recorded as values of the enum too, which follow a later
    renaming, and which keep the type from being dropped unnoticed, as the rows of a table would.
    """
    add = """ALTER TABLE {0} ADD {1} text[], ADD {2} {3}[];
             UPDATE {0} SET {1} = enum_range(NULL::{3})::text[], {2} = enum_range(NULL::{3}) WHERE part = 0"""
    for field_id, enum in enums.items():
        labels = sql.Identifier(f"{_LABELS}{field_id}")
        execute_format(connection, add, table, labels, sql.Identifier(f"{_VALUES}{field_id}"), sql.SQL(enum))


def read_enums(connection: Connection, table: str) -> dict[int, SavedEnum]:
    """Return what `save_enums` has recorded, by field ID."""
    types = {name: pg_type for name, pg_type, _ in described_columns(connection, table)}
    select = sql.SQL("SELECT {}, {}::text[] FROM {} WHERE part = 0")
    enums = {}
    for field_id in (int(name.removeprefix(_LABELS)) for name in types if name.startswith(_LABELS)):
        labels = sql.Identifier(f"{_LABELS}{field_id}")
        pg_type = types.get(f"{_VALUES}{field_id}", "").removesuffix("[]")
        values = sql.Identifier(f"{_VALUES}{field_id}") if pg_type else labels
        [(file_labels, present_labels)] = fetch(connection, select.format(labels, values, identifier(table)))
        enums[field_id] = SavedEnum(file_labels, present_labels, pg_type)
    return enums


def restore_enum(connection: Connection, table: str, column: str, enum: SavedEnum) -> None:
    """Change a text column that was loaded from a saved file back to its enum type, unless that type is gone."""
    if enum.pg_type:
        execute_format(
            connection,
            "ALTER TABLE {0} ALTER {1} TYPE {2} USING ({3}::text[]::{2}[])[array_position({4}::text[], {1})]",
            table, sql.Identifier(column), sql.SQL(enum.pg_type),
            sql.Literal(enum.present_labels), sql.Literal(enum.file_labels),
        )  # fmt: skip


def list_saved_files(connection: Connection, dataset: str = "") -> list[str]:
    """List the tables that hold a Parquet file, and whose name begins with `dataset`."""
    statement = f"{_SAVED_FILES} AND starts_with(relname, %s) ORDER BY 1"
    return [table for (table,) in fetch(connection, statement, (dataset,))]


def is_saved_file(connection: Connection, table: str) -> bool:
    """Return whether a table holds a Parquet file instead of rows."""
    return bool(fetch(connection, f"{_SAVED_FILES} AND c.oid = to_regclass(%s)", (regclass(table),)))
