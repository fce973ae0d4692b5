"""Create, list, attach and drop a dataset's partitions in PostgreSQL, and make them read-only. No rows are written
here.

For a dataset `x`, the table `hot.x` is partitioned by time, and `hot.x_late` is its default partition. `hot.x_sealed`
is the parent of the read-only partitions that are being moved. `warm.x` and `warm.x_packed` are the parents of the
uncompressed and compressed warm partitions.

Each partition has a CHECK constraint on its bounds, so attaching it needs no scan. The functions run in the caller's
transaction.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.table_time import time_axis
from tiering.model.trash_name import trash_name
from tiering.stores.postgres import times
from tiering.stores.postgres.catalog_cache import fetch_catalog
from tiering.stores.postgres.connection import execute_format, fetch, fetch_one, fetch_value, identifier
from tiering.stores.postgres.liveness import limit_blocking
from tiering.stores.postgres.times import dated_condition as dated_condition
from tiering.stores.postgres.times import period_start as period_start
from tiering.stores.postgres.times import unit_condition as unit_condition

_FIRST, _LAST = (instant.replace(tzinfo=UTC) for instant in (datetime.min, datetime.max))
_WITHOUT_BOUND = {"MINVALUE": _FIRST, "-infinity": _FIRST, "MAXVALUE": _LAST, "infinity": _LAST}

_SIZE = """coalesce(nullif(pg_relation_size(c.oid), 0) + coalesce(pg_relation_size(nullif(c.reltoastrelid, 0)), 0)
    + (SELECT coalesce(sum(pg_relation_size(indexrelid)), 0)::bigint FROM pg_index WHERE indrelid = c.oid), 0)"""
"""SQL for the size of a table's heap, TOAST data and indexes.

pg_total_relation_size is avoided: it includes the small map files, and so stats four times as many files.
"""

_ROWS = """greatest(coalesce(c.reltuples / nullif(c.relpages, 0), 0)
    * pg_relation_size(c.oid) / current_setting('block_size')::integer, 0)"""
"""SQL that estimates a table's row count as the planner does: rows per page at the last ANALYZE, times current pages.

The result is 0 for a table that has never been analyzed.
"""

COLUMN_TYPE = """concat(
    (SELECT typnamespace::regnamespace || '.' FROM pg_type WHERE oid = atttypid
       AND typnamespace <> 'pg_catalog'::regnamespace
       AND NOT starts_with(format_type(oid, NULL), typnamespace::regnamespace || '.')),
    format_type(atttypid, atttypmod))"""
"""SQL for a column's type name from `pg_attribute`. Types that are not built in always include their schema."""

NUMBERED_COLUMNS = f"""SELECT attnum, attname, {COLUMN_TYPE} AS pg_type, attnotnull FROM pg_attribute
                       WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""


@dataclass(frozen=True, slots=True)
class Partition:
    """The name, time bounds and size of one attached PostgreSQL partition.

    `begin` and `end` are None for the default partition, and `datetime.min` or `datetime.max` for an open bound.
    `size_bytes` is 0 if the size was not requested or the table has no pages.
    """

    name: str
    begin: datetime | None
    end: datetime | None
    row_estimate: int
    size_bytes: int

    @property
    def is_bounded(self) -> bool:
        """Whether the partition covers a finite time range. Only such a partition can be moved as a whole."""
        return None not in (self.begin, self.end) and self.begin != _FIRST and self.end != _LAST


def hot_parent(dataset: Dataset) -> str:
    """Return the name of the table that applications write to."""
    return dataset.hot_table


def column_template(connection: Connection, dataset: Dataset) -> str:
    """Return the name of a table from which to copy a dataset's columns and collations.

    This is the application's table or, if that was dropped, Tiering's table `hot.<dataset>_sealed`.
    """
    return dataset.hot_table if relation_exists(connection, dataset.hot_table) else sealed_parent(dataset.name)


def late_partition(connection: Connection, dataset: Dataset) -> str:
    """Return the name of the table that receives hot rows whose time range has no partition of its own.

    This is the default partition or, if the table is not partitioned by time, the table itself.
    """
    if dataset.table and not dataset.parent and not has_unit_partitions(connection, dataset):
        return dataset.table
    return (dataset.table and default_partition(connection, dataset.table)) or f"hot.{dataset.name}_late"


def sealed_parent(dataset: str) -> str:
    """Return the name of the parent table of a dataset's read-only partitions that are being moved out of the hot
    tier.
    """
    return f"hot.{dataset}_sealed"


def warm_parent(dataset: str) -> str:
    """Return the name of the parent table of a dataset's partitions in the warm tier."""
    return f"warm.{dataset}"


def compressed_parent(dataset: str) -> str:
    """Return the name of the parent table of a dataset's compressed partitions in the warm tier."""
    return f"warm.{dataset}_packed"


def hot_partition(unit: Unit) -> str:
    """Return the name of the table in the schema `hot` that holds the rows of one time range."""
    return f"hot.{unit.dataset}_{unit.slug}" + (f"_g{unit.generation}" if unit.generation > 1 else "")


def warm_partition(unit: Unit) -> str:
    """Return the name of the table in the schema `warm` that holds the rows of one time range."""
    return f"warm.{unit.dataset}_{unit.slug}_g{unit.generation}"


def stage_table(unit: Unit, purpose: str) -> str:
    """Return the name of a work table for copying a time range's rows. It is unique per range, version and
    `purpose`.
    """
    return f"tiering_stage.{unit.dataset}_{unit.slug}_g{unit.generation}_{purpose}"


def trash_table(unit: Unit, move_id: int, purpose: str) -> str:
    """Return the name under which the old table of a time range is kept after a move, so that the move can be
    undone.
    """
    return f"tier_trash.{trash_name(unit, move_id, purpose)}"


def relation_exists(connection: Connection, table: str) -> bool:
    """Return whether a relation exists."""
    return bool(fetch_catalog(connection, "SELECT to_regclass(%s) IS NOT NULL", (regclass(table),))[0][0])


def existing_relations(connection: Connection, names: Sequence[str]) -> list[str]:
    """Return the subset of `names` that exist as tables or other relations, in their original order."""
    by_quoted = {regclass(name): name for name in names}
    statement = "SELECT t FROM unnest(%s::text[]) WITH ORDINALITY u(t, at) WHERE to_regclass(t) IS NOT NULL ORDER BY at"
    return [by_quoted[quoted] for (quoted,) in fetch(connection, statement, (list(by_quoted),))]


def require_not_rewritten(connection: Connection, names: Sequence[str]) -> None:
    """Raise NotFound if a partition was rewritten after the transaction's snapshot was taken, since it may then look
    empty.

    A table is rewritten when a column's type changes, or when `late_rows.py` moves rows under logical replication.
    """
    row = fetch_one(
        connection,
        """SELECT t FROM unnest(%s::text[]) t JOIN pg_class c ON c.oid = to_regclass(t)
           WHERE (c.relispartition OR c.relnamespace::regnamespace::text <> 'warm')
             AND c.relfilenode <> pg_relation_filenode(c.oid)""",
        ([regclass(name) for name in names],),
    )
    if row:
        raise errors.NotFound(
            "read",
            row[0],
            "the partition was rewritten during the read, so rows could be missing from the result",
            "Repeat the read, which then uses the rewritten partition.",
        )


def read_comment(connection: Connection, table: str) -> str | None:
    """Return a relation's comment; None if it has none or does not exist."""
    row = fetch_one(connection, "SELECT obj_description(to_regclass(%s), 'pg_class')", (regclass(table),))
    return None if row is None else row[0]


def parent_table(connection: Connection, table: str) -> str | None:
    """Return the table that `table` is attached to; None if it is not attached or does not exist."""
    row = fetch_one(
        connection,
        """SELECT n.nspname || '.' || c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhparent
           JOIN pg_namespace n ON n.oid = c.relnamespace WHERE i.inhrelid = to_regclass(%s)""",
        (regclass(table),),
    )
    return str(row[0]) if row else None


def child_tables(connection: Connection, parent: str) -> list[str]:
    """List a table's partitions, or a hypertable's chunks, ordered by name."""
    rows = fetch(
        connection,
        """SELECT n.nspname || '.' || c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
           JOIN pg_namespace n ON n.oid = c.relnamespace WHERE i.inhparent = to_regclass(%s) ORDER BY 1""",
        (regclass(parent),),
    )
    return [str(row[0]) for row in rows]


def list_partitions(
    connection: Connection, dataset: Dataset, parent: str, name: str = "", *, with_sizes: bool = False
) -> list[Partition]:
    """List a table's partitions in time order, with the default partition last. With `name`, list only that partition.

    The bounds are read from the catalog, never from the partition's name. `with_sizes` is much slower, because the
    server must then open every table and stat its files.
    """
    if parent == dataset.table and not has_unit_partitions(connection, dataset):
        return []  # it moves by rows, and any partitions that it has are not units
    estimate, size = (_ROWS, _SIZE) if with_sizes else ("greatest(c.reltuples, 0)", "0")
    rows = fetch(
        connection,
        f"""SELECT n.nspname || '.' || c.relname, pg_get_expr(c.relpartbound, 0),
                  ({estimate})::bigint, {size}
           FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid JOIN pg_namespace n ON n.oid = c.relnamespace
           WHERE c.relispartition AND i.inhparent = to_regclass(%s)
             {"AND i.inhrelid = to_regclass(%s)" if name else ""}""",
        (regclass(parent), regclass(name)) if name else (regclass(parent),),
    )
    parts = [
        Partition(name, *_parse_bounds(dataset, bound, name), estimate, size) for name, bound, estimate, size in rows
    ]
    return sorted(parts, key=lambda p: (p.begin is None, p.begin, p.name) if p.begin else (True, p.name, p.name))


def list_hot_and_sealed(connection: Connection, dataset: Dataset, *, with_sizes: bool = False) -> list[Partition]:
    """List the partitions of the application's table, followed by the read-only partitions that are being moved out of
    it.
    """
    parents = (hot_parent(dataset), sealed_parent(dataset.name))
    return [part for parent in parents for part in list_partitions(connection, dataset, parent, with_sizes=with_sizes)]


def find_partition(connection: Connection, dataset: Dataset, parent: str, unit: Unit) -> Partition | None:
    """Find the partition of `parent` whose bounds equal the given time range, whatever its name. Return None if absent.

    The usual name is tried first, because listing thousands of partitions is slow.
    """
    for name in (hot_partition(unit), ""):
        for part in list_partitions(connection, dataset, parent, name):
            if (part.begin, part.end) == (unit.begin, unit.end):
                return replace(part, size_bytes=size_bytes(connection, part.name))
    return None


def _parse_bounds(dataset: Dataset, bound: str, name: str) -> tuple[datetime | None, datetime | None]:
    """Parse a partition bound such as FOR VALUES FROM ('2024-01-01 00:00:00+00') TO (MAXVALUE)."""
    if bound == "DEFAULT":
        return None, None
    match = re.fullmatch(r"FOR VALUES FROM \('?([^',]+)'?\) TO \('?([^',]+)'?\)", bound)
    if match:
        axis = time_axis(dataset)
        with suppress(ValueError, ArithmeticError):
            begin, end = (_WITHOUT_BOUND.get(text) or axis.position_of(axis.parse(text)) for text in match.groups())
            return begin, end
    hint = (
        "Partition the table by range of its time column. If that column is a number, also set `time_format` in the "
        "policy file."
    )
    raise errors.SchemaMismatch(
        "read bounds of", name, f"the partition's bounds are not a range of one timestamp column: {bound}", hint
    )


def create_like(connection: Connection, table: str, like: str, unit: Unit, dataset: Dataset | str) -> None:
    """Create a table with the same definition as `like` and a CHECK constraint for a time range, unless the table
    exists.
    """
    statement = "CREATE TABLE IF NOT EXISTS {} (LIKE {} INCLUDING ALL EXCLUDING IDENTITY, CHECK ({}))"
    execute_format(connection, statement, table, like, unit_condition(unit, dataset))


def create_partition(connection: Connection, table: str, parent: str, unit: Unit, dataset: Dataset) -> None:
    """Create an empty partition with a CHECK on its bounds. This is cheaper for the server than attaching one."""
    statement = "CREATE TABLE {} PARTITION OF {} (CHECK ({})) FOR VALUES FROM ({}) TO ({})"
    bounds = times.bound_literal(dataset, unit.begin), times.bound_literal(dataset, unit.end)
    execute_format(connection, statement, table, parent, unit_condition(unit, dataset), *bounds)


def attach(connection: Connection, parent: str, table: str, unit: Unit, dataset: Dataset | str) -> None:
    """Attach a table as the partition for a time range. The table's CHECK constraint on that range avoids a scan."""
    align_columns(connection, parent, table)
    statement = "ALTER TABLE {} ATTACH PARTITION {} FOR VALUES FROM ({}) TO ({})"
    execute_format(
        connection,
        statement,
        parent,
        table,
        times.bound_literal(dataset, unit.begin),
        times.bound_literal(dataset, unit.end),
    )


def align_columns(connection: Connection, parent: str, table: str) -> None:
    """Prepare a table to be attached to `parent`: add missing columns, and drop generation expressions the parent
    lacks.
    """
    table_columns = generated_kinds(connection, table)
    parent_columns = generated_kinds(connection, parent)
    # Only a warm table's defaults are those of older rows (lifecycle/schema/defaults.py).
    defaults = column_defaults(connection, parent) if parent.startswith("warm.") else {}
    for name, pg_type, _ in described_columns(connection, parent):
        column = sql.Identifier(name)
        if name not in table_columns:
            # format_type() output comes from the server itself and cannot be a parameter
            default = sql.SQL(defaults.get(name, "NULL"))
            change = sql.SQL("ADD COLUMN {} {} DEFAULT {}").format(column, sql.SQL(pg_type), default)
        elif table_columns[name] and not parent_columns[name]:
            change = sql.SQL("ALTER COLUMN {} DROP EXPRESSION").format(column)
        else:
            continue
        execute_format(connection, "ALTER TABLE {} {}", table, change)


def column_defaults(connection: Connection, table: str) -> dict[str, str]:
    """Return the SQL expression of each column's default, by column name. Columns without a default are omitted."""
    rows = fetch(
        connection,
        """SELECT attname, pg_get_expr(adbin, adrelid) FROM pg_attrdef
           JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum WHERE adrelid = to_regclass(%s)""",
        (regclass(table),),
    )
    return dict(rows)


def generated_kinds(connection: Connection, table: str) -> dict[str, str]:
    """Return each column's `attgenerated`: "s" for stored, "v" for virtual, "" if it is not generated."""
    rows = fetch(
        connection,
        """SELECT attname, attgenerated::text FROM pg_attribute
           WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
        (regclass(table),),
    )
    return dict(rows)


def copy_collations(connection: Connection, table: str, like: str) -> None:
    """Give an empty table's columns the same collations as the matching columns of the table `like`.

    The partition key is skipped, because it cannot be altered. That is harmless: a text key contains ULIDs, which both
    collations sort alike.
    """
    rows = fetch(
        connection,
        """SELECT own.attname, format_type(own.atttypid, own.atttypmod), n.nspname, c.collname
           FROM pg_attribute own JOIN pg_attribute other USING (attname)
             JOIN pg_collation c ON c.oid = other.attcollation JOIN pg_namespace n ON n.oid = c.collnamespace
           WHERE own.attrelid = to_regclass(%s) AND other.attrelid = to_regclass(%s) AND own.attnum > 0
             AND own.attcollation NOT IN (0, other.attcollation)
             AND own.attnum NOT IN (SELECT partattrs[0] FROM pg_partitioned_table WHERE partrelid = own.attrelid)
           ORDER BY own.attnum""",
        (regclass(table), regclass(like)),
    )
    statement = "ALTER TABLE {} ALTER COLUMN {} TYPE {} COLLATE {}"
    for name, pg_type, *collation in rows:
        execute_format(connection, statement, table, sql.Identifier(name), sql.SQL(pg_type), sql.Identifier(*collation))


def detach(connection: Connection, parent: str, table: str) -> None:
    """Detach a partition, keeping its rows. Waits for its writers, up to the transaction's lock_timeout."""
    execute_format(connection, "ALTER TABLE {} DETACH PARTITION {}", parent, table)


def add_bounds_check(connection: Connection, table: str, unit: Unit, dataset: Dataset) -> bool:
    """Add a NOT VALID CHECK constraint for a partition's time range. Return False if it already has a valid one.

    Without the constraint, attaching the partition scans it while blocking all users of the parent table. Call
    `validate_bounds` afterwards in a separate transaction, which scans without blocking them.
    """
    patterns = [time_axis(dataset).bound_pattern(at) for at in (unit.begin, unit.end)]
    has_check = fetch_value(
        connection,
        """SELECT bool_or(convalidated AND pg_get_constraintdef(oid) ~ ALL (%s)) FROM pg_constraint
           WHERE conrelid = to_regclass(%s) AND contype = 'c'""",
        (patterns, regclass(table)),
    )
    if has_check:
        return False
    execute_format(connection, "ALTER TABLE {} DROP CONSTRAINT IF EXISTS tiering_bounds", table)
    statement = "ALTER TABLE {} ADD CONSTRAINT tiering_bounds CHECK ({}) NOT VALID"
    execute_format(connection, statement, table, unit_condition(unit, dataset))
    return True


def validate_bounds(connection: Connection, table: str) -> None:
    """Validate the CHECK constraint on a partition's time range. This scans the table, but does not block reads or
    writes.
    """
    execute_format(connection, "ALTER TABLE {} VALIDATE CONSTRAINT tiering_bounds", table)


def drop_foreign_keys(connection: Connection, table: str) -> None:
    """Drop a detached partition's foreign keys, which would prevent the referenced rows from ever being deleted."""
    keys = fetch(
        connection,
        "SELECT conname FROM pg_constraint WHERE conrelid = to_regclass(%s) AND contype = 'f' AND conparentid = 0",
        (regclass(table),),
    )
    for (name,) in keys:
        execute_format(connection, "ALTER TABLE {} DROP CONSTRAINT {}", table, sql.Identifier(name))


def rename_table(connection: Connection, table: str, new_name: str) -> None:
    """Change a standalone table's schema and name, without touching its rows."""
    schema, name = new_name.split(".", 1)
    old_schema, old_name = table.split(".", 1)
    if schema != old_schema:
        _free_index_names(connection, table, schema)
        execute_format(connection, "ALTER TABLE {} SET SCHEMA {}", table, sql.Identifier(schema))
    if name != old_name:
        execute_format(connection, "ALTER TABLE {} RENAME TO {}", f"{schema}.{old_name}", sql.Identifier(name))


def _free_index_names(connection: Connection, table: str, schema: str) -> None:
    """Rename any of a table's indexes whose names already exist in `schema`, so that the table can be moved there."""
    clashes = fetch(
        connection,
        """SELECT c.relname, c.oid FROM pg_index x JOIN pg_class c ON c.oid = x.indexrelid
           WHERE x.indrelid = to_regclass(%s) AND to_regclass(format('%%I.%%I', %s::text, c.relname)) IS NOT NULL""",
        (regclass(table), schema),
    )
    for name, oid in clashes:
        index = f"{table.split('.', 1)[0]}.{name}"
        execute_format(connection, "ALTER INDEX {} RENAME TO {}", index, sql.Identifier(f"index_{oid}"))


def copy_not_null(connection: Connection, table: str, like: str) -> None:
    """Set NOT NULL on each column that is NOT NULL in the table `like`, as attaching to that table requires."""
    nullable = {name for name, _, is_not_null in described_columns(connection, table) if not is_not_null}
    for name, _, is_not_null in described_columns(connection, like):
        if is_not_null and name in nullable:
            execute_format(connection, "ALTER TABLE {} ALTER COLUMN {} SET NOT NULL", table, sql.Identifier(name))


def lock_table(connection: Connection, table: str, mode: str) -> None:
    """Lock a table in a LOCK TABLE `mode` until the transaction ends, waiting up to its lock_timeout."""
    if mode not in ("ACCESS SHARE", "SHARE UPDATE EXCLUSIVE"):
        limit_blocking(connection)
    execute_format(connection, "LOCK TABLE {} IN {} MODE", table, sql.SQL(mode))


def block_writes(connection: Connection, table: str) -> None:
    """Block all direct writes to a table, after waiting for those in progress. Idempotent."""
    for name, when in (
        ("sealed_rows", "BEFORE INSERT OR UPDATE OR DELETE ON {} FOR EACH ROW"),
        ("sealed_table", "BEFORE TRUNCATE ON {} FOR EACH STATEMENT"),
    ):
        statement = "CREATE OR REPLACE TRIGGER {} " + when + " EXECUTE FUNCTION tiering.refuse_sealed_write()"
        execute_format(connection, statement, sql.Identifier(name), table)


def drop(connection: Connection, table: str) -> None:
    """Drop a table if it exists. An old copy of moved rows must only be dropped by the cleanup job."""
    execute_format(connection, "DROP TABLE IF EXISTS {}", table)


def size_bytes(connection: Connection, table: str) -> int:
    """Return a table's size including indexes and TOAST; 0 if it does not exist."""
    return int(fetch_value(connection, "SELECT pg_total_relation_size(to_regclass(%s))", (regclass(table),)) or 0)


def numbered_columns(connection: Connection, table: str) -> list[tuple[int, str, str, bool]]:
    """Return (attnum, name, type, NOT NULL) of a table's columns in order; empty if the table does not exist."""
    return fetch(connection, NUMBERED_COLUMNS, (regclass(table),))


def described_columns(connection: Connection, table: str) -> list[tuple[str, str, bool]]:
    """Return (name, type, NOT NULL) of a table's columns in order; NotFound if the table does not exist."""
    if not (columns := numbered_columns(connection, table)):
        raise errors.NotFound(
            "describe", table, "there is no such table in the database", "Create the table, then run `tiering install`."
        )
    return [column[1:] for column in columns]


def unique_key_covers(connection: Connection, table: str, key: Sequence[str], *, ignores_nulls: bool = False) -> bool:
    """Return whether a valid unique index on the key, or on a subset of it, guarantees that the key is unique."""
    rows = fetch(
        connection,
        """SELECT array_agg(a.attname::text), bool_and(a.attnotnull) FROM pg_index x
           JOIN pg_attribute a ON a.attrelid = x.indrelid AND a.attnum = ANY(x.indkey)
           WHERE x.indrelid = to_regclass(%s) AND x.indisunique AND x.indisvalid AND x.indpred IS NULL
             AND x.indexprs IS NULL GROUP BY x.indexrelid""",
        (regclass(table),),
    )
    return any((not_null or ignores_nulls) and set(columns) <= set(key) for columns, not_null in rows)


def quote_name(name: str) -> str:
    """Double-quote an SQL identifier without needing a connection, for example to show it in an error message."""
    return '"' + name.replace('"', '""') + '"'


def regclass(table: str) -> str:
    """Quote `schema.table` for to_regclass()."""
    return ".".join(map(quote_name, table.split(".", 1)))


def partition_column(connection: Connection, table: str) -> str | None:
    """Return the column that a table is range-partitioned by; None unless there is exactly one."""
    rows = fetch_catalog(
        connection,
        """SELECT a.attname FROM pg_partitioned_table p JOIN pg_attribute a ON a.attrelid = p.partrelid
             AND a.attnum = p.partattrs[0]
           WHERE p.partrelid = to_regclass(%s) AND p.partstrat = 'r' AND p.partnatts = 1""",
        (regclass(table),),
    )
    return str(rows[0][0]) if rows else None


def has_unit_partitions(connection: Connection, dataset: Dataset) -> bool:
    """Return whether a dataset's hot table is partitioned by its time, so that partitions can be moved whole."""
    if not time_axis(dataset).partitions_can_be_units:
        return False
    return partition_column(connection, dataset.hot_table) == dataset.time_column


def default_partition(connection: Connection, table: str) -> str | None:
    """Return the name of a table's default partition, or None."""
    row = fetch_one(
        connection,
        """SELECT n.nspname || '.' || c.relname FROM pg_partitioned_table p JOIN pg_class c ON c.oid = p.partdefid
           JOIN pg_namespace n ON n.oid = c.relnamespace WHERE p.partrelid = to_regclass(%s)""",
        (regclass(table),),
    )
    return str(row[0]) if row else None


def late_counts(connection: Connection, dataset: Dataset, edges: Sequence[datetime] = ()) -> list[tuple[datetime, int]]:
    """Count the rows in a table's default partition per time period, as (period start, count), oldest first.

    Rows outside the supported years (infinity, BC, 9999 and later) are not counted. They are never moved, and every
    query sees them.
    """
    statement = sql.SQL("SELECT {}, count(*) FROM {} WHERE {} GROUP BY 1 ORDER BY 1")
    time = sql.Identifier(dataset.time_column)
    late_table = identifier(late_partition(connection, dataset))
    return fetch(connection, statement.format(period_start(time, dataset, edges), late_table, dated_condition(dataset)))


def has_rows(connection: Connection, table: str) -> bool:
    """Return whether a table has at least one row, without counting."""
    return bool(fetch_value(connection, sql.SQL("SELECT EXISTS (SELECT 1 FROM {})").format(identifier(table))))
