"""Partitions of a dataset in PostgreSQL: create, list, seal, hand over, trash. All of it is catalog work:
no function here writes rows (`adopt.py` moves them out of the late partition).

Naming: `hot.x` partitioned by time · `hot.x_late` its default partition · `hot.x_sealed` the sealed units ·
`warm.x` and `warm.x_packed`. A partition carries a CHECK of its bounds, so that attaching never scans it.
Functions take a connection and join the caller's transaction.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.stores.postgres.connection import execute, fetch, fetch_one, fetch_value, identifier

_FIRST, _LAST = (instant.replace(tzinfo=UTC) for instant in (datetime.min, datetime.max))
_WITHOUT_BOUND = {"MINVALUE": _FIRST, "-infinity": _FIRST, "MAXVALUE": _LAST, "infinity": _LAST}

_SIZE = """coalesce(nullif(pg_relation_size(c.oid), 0) + coalesce(pg_relation_size(nullif(c.reltoastrelid, 0)), 0)
    + (SELECT coalesce(sum(pg_relation_size(indexrelid)), 0)::bigint FROM pg_index WHERE indrelid = c.oid), 0)"""
"""Rows, long values and indexes. pg_total_relation_size adds their small maps, and asks for four times the files."""


@dataclass(frozen=True, slots=True)
class Partition:
    """One attached partition; `begin` and `end` None for the default one, the calendar's ends where it has no bound;
    `size_bytes` 0 where nobody asked for it, and where it has no page of rows.
    """

    name: str
    begin: datetime | None
    end: datetime | None
    row_estimate: int
    size_bytes: int

    @property
    def is_bounded(self) -> bool:
        """Tell whether it holds a span of time, so that it can be a unit."""
        return None not in (self.begin, self.end) and self.begin != _FIRST and self.end != _LAST


def hot_parent(dataset: str) -> str:
    """Name the table that applications write to."""
    return f"hot.{dataset}"


def late_partition(dataset: str) -> str:
    """Name the default partition: rows whose range has no partition of its own."""
    return f"hot.{dataset}_late"


def sealed_parent(dataset: str) -> str:
    """Name the parent of units that are being moved out of the hot tier."""
    return f"hot.{dataset}_sealed"


def warm_parent(dataset: str) -> str:
    """Name the parent of warm units."""
    return f"warm.{dataset}"


def hot_partition(unit: Unit) -> str:
    """Name a unit's table in the hot schema."""
    return f"hot.{unit.dataset}_{unit.slug}" + (f"_g{unit.generation}" if unit.generation > 1 else "")


def warm_partition(unit: Unit) -> str:
    """Name a unit's table in the warm schema."""
    return f"warm.{unit.dataset}_{unit.slug}_g{unit.generation}"


def stage_table(unit: Unit, purpose: str) -> str:
    """Name a copy that is being made; unique per unit, generation and purpose."""
    return f"tiering_stage.{unit.dataset}_{unit.slug}_g{unit.generation}_{purpose}"


def trash_table(unit: Unit, move_id: int, purpose: str) -> str:
    """Name a superseded copy in the undo window."""
    return f"tier_trash.{unit.dataset}_{unit.slug}_m{move_id}_{purpose}"


def exists(connection: Connection, table: str) -> bool:
    """Tell whether a relation exists."""
    return bool(fetch_value(connection, "SELECT to_regclass(%s) IS NOT NULL", (regclass(table),)))


def existing(connection: Connection, names: Sequence[str]) -> list[str]:
    """Leave out the names that no relation has now."""
    by_quoted = {regclass(name): name for name in names}
    statement = "SELECT t FROM unnest(%s::text[]) WITH ORDINALITY u(t, at) WHERE to_regclass(t) IS NOT NULL ORDER BY at"
    return [by_quoted[quoted] for (quoted,) in fetch(connection, statement, (list(by_quoted),))]


def demand_same_files(connection: Connection, names: Sequence[str]) -> None:
    """Raise NotFound if a partition was written anew since the transaction's snapshot: to that, it may look empty.

    A column's new type does that, and so do rows that leave a late partition with followers (adopt.py).
    """
    rewritten = fetch_one(
        connection,
        """SELECT t FROM unnest(%s::text[]) t JOIN pg_class c ON c.oid = to_regclass(t)
           WHERE c.relispartition AND c.relfilenode <> pg_relation_filenode(c.oid)""",
        ([regclass(name) for name in names],),
    )
    if rewritten:
        raise errors.NotFound("read", rewritten[0], "it was written anew meanwhile", "Try again.")


def comment_of(connection: Connection, table: str) -> str | None:
    """Return a relation's comment, None without one or without the relation."""
    row = fetch_one(connection, "SELECT obj_description(to_regclass(%s), 'pg_class')", (regclass(table),))
    return None if row is None else row[0]


def parent_of(connection: Connection, table: str) -> str | None:
    """Return the table that `table` is attached to, None if to none or if it does not exist."""
    row = fetch_one(
        connection,
        """SELECT n.nspname || '.' || c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhparent
           JOIN pg_namespace n ON n.oid = c.relnamespace WHERE i.inhrelid = to_regclass(%s)""",
        (regclass(table),),
    )
    return str(row[0]) if row else None


def children(connection: Connection, parent: str) -> list[str]:
    """Name a table's partitions, or a hypertable's chunks, in the order of their names."""
    rows = fetch(
        connection,
        """SELECT n.nspname || '.' || c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
           JOIN pg_namespace n ON n.oid = c.relnamespace WHERE i.inhparent = to_regclass(%s) ORDER BY 1""",
        (regclass(parent),),
    )
    return [str(row[0]) for row in rows]


def partitions(connection: Connection, parent: str, name: str = "", *, with_sizes: bool = False) -> list[Partition]:
    """List a parent's partitions from the catalog, in order of time, the default one last; or only the one of a name.

    Bounds are read from the partition itself (true bounds), never from its name. Sizes take most of the time: the
    server asks the disk for each file. Without them it opens no table: pg_get_expr is given none.
    """
    size = _SIZE if with_sizes else "0"
    rows = fetch(
        connection,
        f"""SELECT n.nspname || '.' || c.relname, pg_get_expr(c.relpartbound, 0),
                  greatest(c.reltuples, 0)::bigint, {size}
           FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid JOIN pg_namespace n ON n.oid = c.relnamespace
           WHERE i.inhparent = to_regclass(%s) {"AND i.inhrelid = to_regclass(%s)" if name else ""}""",
        (regclass(parent), regclass(name)) if name else (regclass(parent),),
    )
    attached = [Partition(name, *_bounds(bound, name), estimate, size) for name, bound, estimate, size in rows]
    return sorted(attached, key=lambda p: (p.begin is None, p.begin, p.name) if p.begin else (True, p.name, p.name))


def find(connection: Connection, parent: str, unit: Unit) -> Partition | None:
    """Find a unit's partition under a parent by its true bounds, whatever its name.

    First under the name that we would give it: with thousands of partitions, listing them costs more than a step.
    """
    for name in (hot_partition(unit), ""):
        for part in partitions(connection, parent, name):
            if (part.begin, part.end) == (unit.begin, unit.end):
                return replace(part, size_bytes=size_bytes(connection, part.name))
    return None


def _bounds(bound: str, name: str) -> tuple[datetime | None, datetime | None]:
    """Read what the server writes: FOR VALUES FROM ('2024-01-01 00:00:00+00') TO (MAXVALUE)."""
    if bound == "DEFAULT":
        return None, None
    found = re.fullmatch(r"FOR VALUES FROM \('?([^',]+)'?\) TO \('?([^',]+)'?\)", bound)
    if not found:
        hint = "Partition it by range of its time column."
        raise errors.SchemaMismatch("read bounds of", name, f"not a range of one timestamp: {bound}", hint)
    begin, end = (_WITHOUT_BOUND.get(text) or datetime.fromisoformat(text) for text in found.groups())
    return begin, end


def create_like(connection: Connection, table: str, like: str, unit: Unit, time_column: str) -> None:
    """Create an empty standalone table with the columns, keys and indexes of `like` and a CHECK of the unit's
    bounds; do nothing if it exists.
    """
    statement = sql.SQL("CREATE TABLE IF NOT EXISTS {} (LIKE {} INCLUDING ALL EXCLUDING IDENTITY, CHECK ({}))")
    execute(connection, statement.format(identifier(table), identifier(like), within(unit, time_column)))


def create_partition(connection: Connection, table: str, parent: str, unit: Unit, time_column: str) -> None:
    """Create an empty partition with a CHECK of its bounds: less work for the server than to attach one."""
    statement = sql.SQL("CREATE TABLE {} PARTITION OF {} (CHECK ({})) FOR VALUES FROM ({}) TO ({})")
    bounds = sql.Literal(unit.begin), sql.Literal(unit.end)
    execute(connection, statement.format(identifier(table), identifier(parent), within(unit, time_column), *bounds))


def within(unit: Unit, time_column: str) -> sql.Composed:
    """Write the condition that a unit's rows meet. With literals, not arguments: a column's name may have a %."""
    condition = sql.SQL("{0} >= {1} AND {0} < {2}")
    return condition.format(sql.Identifier(time_column), sql.Literal(unit.begin), sql.Literal(unit.end))


def attach(connection: Connection, parent: str, table: str, unit: Unit) -> None:
    """Attach a standalone table as the unit's partition. Instant: its CHECK spares the scan."""
    fit(connection, parent, table)
    execute(
        connection,
        sql.SQL("ALTER TABLE {} ATTACH PARTITION {} FOR VALUES FROM ({}) TO ({})").format(
            identifier(parent), identifier(table), sql.Literal(unit.begin), sql.Literal(unit.end)
        ),
    )


def fit(connection: Connection, parent: str, table: str) -> None:
    """Make a table's columns those of its parent-to-be: null where it lacks one, kept where that computes none."""
    existing = generated_kinds(connection, table)
    computed = generated_kinds(connection, parent)
    for name, pg_type, _ in described_columns(connection, parent):
        column = sql.Identifier(name)
        if name not in existing:
            # format_type() output comes from the server itself and cannot be a parameter
            change = sql.SQL("ADD COLUMN {} {}").format(column, sql.SQL(pg_type))
        elif existing[name] and not computed[name]:
            change = sql.SQL("ALTER COLUMN {} DROP EXPRESSION").format(column)
        else:
            continue
        execute(connection, sql.SQL("ALTER TABLE {} {}").format(identifier(table), change))


def generated_kinds(connection: Connection, table: str) -> dict[str, str]:
    """Tell of each column how the server computes it: "s" stored, "v" when it is read, "" not at all."""
    rows = fetch(
        connection,
        """SELECT attname, attgenerated::text FROM pg_attribute
           WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
        (regclass(table),),
    )
    return dict(rows)


def virtual_columns(connection: Connection, table: str) -> list[str]:
    """Name the columns that have no stored value: the server computes them whenever they are read."""
    return [name for name, how in generated_kinds(connection, table).items() if how == "v"]


def order_text_alike(connection: Connection, table: str, like: str) -> None:
    """Give an empty table's columns the collations that their namesakes have in another one."""
    rows = fetch(
        connection,
        """SELECT own.attname, format_type(own.atttypid, own.atttypmod), n.nspname, c.collname
           FROM pg_attribute own JOIN pg_attribute other USING (attname)
             JOIN pg_collation c ON c.oid = other.attcollation JOIN pg_namespace n ON n.oid = c.collnamespace
           WHERE own.attrelid = to_regclass(%s) AND other.attrelid = to_regclass(%s) AND own.attnum > 0
             AND own.attcollation NOT IN (0, other.attcollation) ORDER BY own.attnum""",
        (regclass(table), regclass(like)),
    )
    statement = sql.SQL("ALTER TABLE {} ALTER COLUMN {} TYPE {} COLLATE {}")
    for name, pg_type, *collation in rows:
        execute(
            connection,
            statement.format(identifier(table), sql.Identifier(name), sql.SQL(pg_type), sql.Identifier(*collation)),
        )


def detach(connection: Connection, parent: str, table: str) -> None:
    """Detach a partition: waits for its writers (up to the transaction's lock_timeout) and keeps its rows."""
    execute(connection, sql.SQL("ALTER TABLE {} DETACH PARTITION {}").format(identifier(parent), identifier(table)))


def state_bounds(connection: Connection, table: str, unit: Unit, time_column: str) -> bool:
    """State a partition's bounds as a CHECK, as those that we make are born with; False: it has one.

    Without it every attach reads the whole table while all who use the parent wait. `validate_bounds`, in a transaction
    of its own, reads it while they go on.
    """
    is_stated = fetch_value(
        connection,
        """SELECT bool_or(convalidated AND pg_get_constraintdef(oid) LIKE ALL (%s)) FROM pg_constraint
           WHERE conrelid = to_regclass(%s) AND contype = 'c'""",
        ([f"%{bound:%Y-%m-%d %H:%M:%S}%" for bound in (unit.begin, unit.end)], regclass(table)),
    )
    if is_stated:
        return False
    execute(connection, sql.SQL("ALTER TABLE {} DROP CONSTRAINT IF EXISTS tiering_bounds").format(identifier(table)))
    statement = "ALTER TABLE {} ADD CONSTRAINT tiering_bounds CHECK ({}) NOT VALID"
    execute(connection, sql.SQL(statement).format(identifier(table), within(unit, time_column)))
    return True


def validate_bounds(connection: Connection, table: str) -> None:
    """Read the table once, under a lock that lets everybody read and write."""
    execute(connection, sql.SQL("ALTER TABLE {} VALIDATE CONSTRAINT tiering_bounds").format(identifier(table)))


def drop_foreign_keys(connection: Connection, table: str) -> None:
    """Drop what a detached partition refers to: it would keep the other tables' rows from ever being deleted."""
    keys = fetch(
        connection,
        "SELECT conname FROM pg_constraint WHERE conrelid = to_regclass(%s) AND contype = 'f'",
        (regclass(table),),
    )
    for (name,) in keys:
        execute(
            connection, sql.SQL("ALTER TABLE {} DROP CONSTRAINT {}").format(identifier(table), sql.Identifier(name))
        )


def rename(connection: Connection, table: str, to: str) -> None:
    """Move a standalone table to another schema and name; its rows are not touched."""
    schema, name = to.split(".", 1)
    old_schema, old_name = table.split(".", 1)
    if schema != old_schema:
        execute(connection, sql.SQL("ALTER TABLE {} SET SCHEMA {}").format(identifier(table), sql.Identifier(schema)))
    if name != old_name:
        execute(
            connection,
            sql.SQL("ALTER TABLE {} RENAME TO {}").format(sql.Identifier(schema, old_name), sql.Identifier(name)),
        )


def lock(connection: Connection, table: str, mode: str) -> None:
    """Lock a table until the transaction ends, up to its lock_timeout; `mode` as in LOCK TABLE."""
    execute(connection, sql.SQL("LOCK TABLE {} IN {} MODE").format(identifier(table), sql.SQL(mode)))


def fence(connection: Connection, table: str) -> None:
    """Refuse every write to a table by its own name. Waits for writers in flight. Idempotent."""
    for name, when in (
        ("sealed_rows", "BEFORE INSERT OR UPDATE OR DELETE ON {} FOR EACH ROW"),
        ("sealed_table", "BEFORE TRUNCATE ON {} FOR EACH STATEMENT"),
    ):
        statement = "CREATE OR REPLACE TRIGGER {} " + when + " EXECUTE FUNCTION tiering.refuse_sealed_write()"
        execute(connection, sql.SQL(statement).format(sql.Identifier(name), identifier(table)))


def references_to(connection: Connection, table: str) -> list[str]:
    """Name the foreign keys that refer to a partitioned table or to one of its partitions, as `table: constraint`."""
    rows = fetch(
        connection,
        """SELECT conrelid::regclass::text || ': ' || conname FROM pg_constraint
           WHERE contype = 'f' AND conparentid = 0
             AND confrelid IN (SELECT relid FROM pg_partition_tree(to_regclass(%s))) ORDER BY 1""",
        (regclass(table),),
    )
    return [str(name) for (name,) in rows]


def drop(connection: Connection, table: str) -> None:
    """Drop a table if it exists. Only the sweep calls this on what was once a copy."""
    execute(connection, sql.SQL("DROP TABLE IF EXISTS {}").format(identifier(table)))


def size_bytes(connection: Connection, table: str) -> int:
    """Return a table's bytes with its indexes and TOAST, 0 if it does not exist."""
    return int(
        fetch_value(connection, "SELECT coalesce(pg_total_relation_size(to_regclass(%s)), 0)", (regclass(table),))
    )


def numbered_columns(connection: Connection, table: str) -> list[tuple[int, str, str, bool]]:
    """Return (attnum, name, type, NOT NULL) of a table's columns in order; empty if the table does not exist."""
    return fetch(
        connection,
        """SELECT attnum, attname, format_type(atttypid, atttypmod), attnotnull FROM pg_attribute
           WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
        (regclass(table),),
    )


def described_columns(connection: Connection, table: str) -> list[tuple[str, str, bool]]:
    """Return (name, type, NOT NULL) of a table's columns in order; NotFound if the table does not exist."""
    if not (columns := numbered_columns(connection, table)):
        raise errors.NotFound("describe", table, "no such table", "Create it, then run `tiering install`.")
    return [column[1:] for column in columns]


def unique_key_covers(connection: Connection, table: str, key: Sequence[str]) -> bool:
    """Tell whether a valid unique index over (a subset of) the key proves that the key is unique."""
    rows = fetch(
        connection,
        """SELECT array_agg(a.attname::text), bool_and(a.attnotnull) FROM pg_index x
           JOIN pg_attribute a ON a.attrelid = x.indrelid AND a.attnum = ANY(x.indkey)
           WHERE x.indrelid = to_regclass(%s) AND x.indisunique AND x.indisvalid AND x.indpred IS NULL
             AND x.indexprs IS NULL GROUP BY x.indexrelid""",
        (regclass(table),),
    )
    return any(not_null and set(columns) <= set(key) for columns, not_null in rows)


def regclass(table: str) -> str:
    """Write `schema.table` as text that to_regclass() reads back to exactly that."""
    return ".".join('"' + part.replace('"', '""') + '"' for part in table.split(".", 1))


def partition_column(connection: Connection, table: str) -> str | None:
    """Return the column a table is range-partitioned by, None if it is not (or by more than one)."""
    row = fetch_one(
        connection,
        """SELECT a.attname FROM pg_partitioned_table p JOIN pg_attribute a ON a.attrelid = p.partrelid
             AND a.attnum = p.partattrs[0]
           WHERE p.partrelid = to_regclass(%s) AND p.partstrat = 'r' AND p.partnatts = 1""",
        (regclass(table),),
    )
    return str(row[0]) if row else None


def default_partition(connection: Connection, table: str) -> str | None:
    """Name the partition for rows that no other one takes, None without one."""
    row = fetch_one(
        connection,
        """SELECT n.nspname || '.' || c.relname FROM pg_partitioned_table p JOIN pg_class c ON c.oid = p.partdefid
           JOIN pg_namespace n ON n.oid = c.relnamespace WHERE p.partrelid = to_regclass(%s)""",
        (regclass(table),),
    )
    return str(row[0]) if row else None


def late_counts(connection: Connection, dataset: Dataset) -> list[tuple[datetime, int]]:
    """Count the rows of the late partition by hour or day, oldest first.

    Rows outside the calendar (±infinity, BC, year 9999 on) belong to no unit and stay where they are:
    they never age, and every query sees them.
    """
    step = "hour" if dataset.unit.hours else "day"
    return fetch(
        connection,
        sql.SQL(
            """SELECT date_trunc({step}, {ts}, 'UTC'), count(*) FROM {late}
               WHERE {ts} >= '0001-01-02' AND {ts} < '9999-01-01' GROUP BY 1 ORDER BY 1"""
        ).format(
            step=sql.Literal(step),
            ts=sql.Identifier(dataset.time_column),
            late=identifier(late_partition(dataset.name)),
        ),
    )


def has_rows(connection: Connection, table: str) -> bool:
    """Tell whether a table has at least one row, without counting."""
    return bool(fetch_value(connection, sql.SQL("SELECT EXISTS (SELECT 1 FROM {})").format(identifier(table))))
