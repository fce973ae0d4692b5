"""Install the triggers that check writes to already moved time ranges, and record which ranges have moved.

Such writes are called late rows, and land in the table's default partition. The triggers are defined in
`sql/late_writes.sql`.

The moved ranges are stored as the body of the function `tiering.moved_<dataset>()`, instead of in a table. The trigger
conditions therefore see them at every isolation level, without a query. The functions run in the caller's transaction.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering.model import Column, Dataset, Kind, Unit
from tiering.model.table_time import time_axis
from tiering.stores.advisory_locks import Lock
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    column_list,
    execute,
    execute_format,
    fetch,
    fetch_one,
    fetch_value,
    identifier,
    take_advisory_lock,
)
from tiering.stores.postgres.locks import lock_briefly
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.times import trigger_time

TRIGGER_PREFIX = "zz_tiering_"
"""The prefix that makes Tiering's triggers fire last, since triggers fire in name order.

They must see each row after the application's triggers have changed it.
"""

Bounds = tuple[datetime, datetime]

_INITIAL = "SELECT attnum, name, type, initial FROM tiering.late_columns(%s::regclass, %s::regclass, 0, '{}')"
_IS_RECORDED = """SELECT FROM tiering.late_rule WHERE dataset = %(dataset)s
                  UNION ALL SELECT FROM tiering.late_unit WHERE dataset = %(dataset)s LIMIT 1"""


def bypass_guard(connection: Connection) -> None:
    """Turn off, for the rest of the transaction, the triggers that check writes against already moved rows."""
    execute(connection, "SET LOCAL tiering.late = 'replace'")


def check_keys_anyway(connection: Connection, *, replaces: bool) -> None:
    """Let unique indexes cover the moved rows despite `bypass_guard`. With `replaces`, a row may replace one."""
    execute(connection, "SET LOCAL tiering.keys = %s", ("replace" if replaces else "refuse",))


def install_script(connection: Connection, table: str, *names: str) -> None:
    """Run SQL scripts, unless the comment of one of their tables shows that this version of them has already run."""
    script = "".join(map(tiering.sql.read, names))
    if partitions.read_comment(connection, table) != (version := _digest(script)):
        execute(connection, script)
        execute_format(connection, "COMMENT ON TABLE {} IS {}", table, sql.Literal(version))


def install(connection: Connection, dataset: Dataset, columns: Sequence[Column], *, has_warm: bool) -> None:
    """Install or update the triggers and functions that check a dataset's writes to already moved time ranges.

    No table is locked if everything is already up to date.
    """
    install_script(connection, "tiering.late_rule", "statements", "late_writes")
    if not fetch(connection, _IS_RECORDED, {"dataset": dataset.name}):
        # A schema dump brings the original's moved ranges along. The caller adds those of this database's ledger.
        change_moved_ranges(connection, dataset.name, "*", [])
    parent = partitions.hot_parent(dataset)
    column_names = {number: name for number, name, _, _ in partitions.numbered_columns(connection, parent)}
    defaults = {c.name: c.initial_default for c in columns if c.initial_default is not None}
    is_indexed = dataset.late == "refuse" and dataset.guard_constraints
    is_indexed = is_indexed and partitions.unique_key_covers(connection, parent, dataset.key, ignores_nulls=True)
    execute(
        connection,
        """INSERT INTO tiering.late_rule AS old VALUES (%s, %s, %s, %s, %s::regclass, %s, %s, %s, %s)
           ON CONFLICT (dataset) DO UPDATE SET (late, key, has_warm, hot_table, columns, defaults, hot_name, micros) =
               (excluded.late, excluded.key, excluded.has_warm, excluded.hot_table, excluded.columns,
                excluded.defaults, excluded.hot_name, excluded.micros)
           WHERE old IS DISTINCT FROM excluded""",
        (
            dataset.name,
            "indexed" if is_indexed else dataset.late,
            list(dataset.key),
            has_warm,
            regclass(parent),
            *map(json.dumps, (column_names, defaults)),
            parent,
            time_axis(dataset).tick_micros,
        ),
    )
    _sync_columns(connection, dataset)
    change_moved_ranges(connection, dataset.name, "+", [])
    if dataset.append_only:  # a late row replaces nothing, so there is nothing to guard
        drop_triggers(connection, partitions.late_partition(connection, dataset))
    else:
        _create_triggers(connection, dataset, next(c.kind for c in columns if c.name == dataset.time_column))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _create_triggers(connection: Connection, dataset: Dataset, kind: Kind) -> None:
    late_table = partitions.late_partition(connection, dataset)
    moved_ranges = moved_function(dataset.name)
    parent = sql.Literal(regclass(partitions.hot_parent(dataset)))
    writer = sql.SQL(
        "set_config('tiering.late_writer', "
        "(row_security_active({}::regclass)::text || current_schemas(true)::text[])::text, true) <> ''"
    ).format(parent)
    # A trigger's condition cannot read a generated column, and any other column may be among its inputs.
    stored_columns = [
        name for name, generation in partitions.generated_kinds(connection, late_table).items() if not generation
    ]
    key = dataset.key if set(dataset.key) <= set(stored_columns) else stored_columns
    is_rekeyed = sql.SQL("ROW({})::text <> ROW({})::text").format(column_list(key, "old"), column_list(key, "new"))
    if dataset.table:  # a column in a trigger's condition cannot change its type, so the function compares the keys
        is_rekeyed = sql.SQL("true").format()
    template = sql.SQL(
        """CREATE OR REPLACE TRIGGER {} BEFORE {} ON {} FOR EACH ROW
           WHEN (current_setting('tiering.late', true) IS DISTINCT FROM 'replace' AND {} <@ {} AND {})
           EXECUTE FUNCTION tiering.{}({}, {})"""
    )
    for event, row, condition, function in (
        ("INSERT", "new", writer, "guard_late_insert"),
        ("UPDATE", "old", is_rekeyed, "guard_late_change"),
        ("UPDATE", "new", is_rekeyed, "guard_late_change"),
        ("DELETE", "old", sql.SQL("true"), "guard_late_change"),
    ):
        name = f"{TRIGGER_PREFIX}{event.lower()}_{row}"
        create = template.format(
            sql.Identifier(name),
            sql.SQL(event),
            identifier(late_table),
            trigger_time(dataset, kind, row),
            moved_ranges,
            condition,
            sql.SQL(function),
            sql.Literal(dataset.name),
            sql.Literal(row),
        )
        comment = (
            "SELECT obj_description(oid, 'pg_trigger') FROM pg_trigger WHERE (tgrelid, tgname) = (%s::regclass, %s)"
        )
        if fetch_value(connection, comment, (regclass(late_table), name)) != (
            digest := _digest(create.as_string(connection))
        ):
            if dataset.table:
                lock_briefly(connection, late_table)
            execute(connection, create)
            execute_format(connection, "COMMENT ON TRIGGER {} ON {} IS {}", name, late_table, sql.Literal(digest))


def drop_triggers(connection: Connection, table: str) -> None:
    """Drop these triggers from a table's default partition, blocking the application as briefly as possible."""
    statement = "SELECT tgname FROM pg_trigger WHERE tgrelid = to_regclass(%s) AND tgname ~ %s"
    if triggers := fetch(connection, statement, (regclass(table), f"^{TRIGGER_PREFIX}(insert|update|delete)_")):
        lock_briefly(connection, table)
    for (name,) in triggers:
        execute_format(connection, "DROP TRIGGER IF EXISTS {} ON {}", sql.Identifier(name), table)


def moved_function(dataset: str) -> sql.Composed:
    """Return the call of the function that has a dataset's moved ranges."""
    return sql.SQL("{}()").format(sql.Identifier("tiering", f"moved_{dataset}"))


def multirange(ranges: Collection[Bounds]) -> sql.Composed:
    """Return half-open time ranges as a tstzmultirange literal."""
    ranges_text = ",".join(f"[{begin.isoformat()},{end.isoformat()})" for begin, end in ranges)
    return sql.SQL("{}::tstzmultirange").format(sql.Literal(f"{{{ranges_text}}}"))


def change_moved_ranges(connection: Connection, dataset: str, operator: str, ranges: Collection[Bounds]) -> None:
    """Update the set of time ranges that the triggers treat as moved.

    `operator` is `+` to add `ranges`, `-` to remove them, or `*` to keep only the overlap with them.
    """
    take_advisory_lock(connection, Lock.MOVED_RANGES.format(dataset))
    function = moved_function(dataset)
    exists = fetch_value(connection, "SELECT to_regprocedure(%s) IS NOT NULL", (function.as_string(connection),))
    select = sql.SQL("SELECT ({0} {1} {2})::text, {0}::text")
    old_ranges = function if exists else multirange([])
    [(new_text, old_text)] = fetch(connection, select.format(old_ranges, sql.SQL(operator), multirange(ranges)))
    if new_text != old_text or not exists:
        create = "CREATE OR REPLACE FUNCTION {} RETURNS tstzmultirange LANGUAGE sql STABLE RETURN {}::tstzmultirange"
        execute_format(connection, create, function, sql.Literal(new_text))
    if not exists:
        execute_format(connection, "GRANT EXECUTE ON FUNCTION {} TO PUBLIC", function)


def add_units(connection: Connection, dataset: Dataset, ranges: Collection[Bounds], source: str = "") -> None:
    """Record that these time ranges have left the hot tier, so that triggers start to check writes to them.

    `source` is the partition that was just detached for the move, if any. Without it, ranges that are already recorded
    are skipped.
    """
    if not partitions.relation_exists(
        connection, "tiering.late_unit"
    ):  # after an upgrade; the next install records them
        return
    parent = partitions.hot_parent(dataset)
    execute(
        connection,
        """INSERT INTO tiering.late_unit AS old
           SELECT %(dataset)s, begin_at, max(end_at), to_regclass(%(source)s), %(parent)s::regclass,
                  (SELECT relnatts FROM pg_class WHERE oid = %(parent)s::regclass), '{}'
           FROM unnest(%(begins)s::timestamptz[], %(ends)s::timestamptz[]) AS u (begin_at, end_at)
           WHERE %(source)s IS NOT NULL OR NOT EXISTS (SELECT FROM tiering.late_unit known
               WHERE (known.dataset, known.begin_at) = (%(dataset)s, u.begin_at) AND known.end_at >= u.end_at)
           GROUP BY begin_at
           ON CONFLICT (dataset, begin_at) DO UPDATE SET (end_at, source, hot_table, last_attnum, unused) =
               (excluded.end_at, excluded.source, excluded.hot_table, excluded.last_attnum, excluded.unused)""",
        {
            "dataset": dataset.name,
            "source": regclass(source) if source else None,
            "parent": regclass(parent),
            "begins": [begin for begin, _ in ranges],
            "ends": [end for _, end in ranges],
        },
    )
    change_moved_ranges(connection, dataset.name, "+", ranges)


def remove_unit(connection: Connection, unit: Unit) -> None:
    """Tell the triggers that a time range is no longer moved, because it has a partition in the application's table
    again.
    """
    if partitions.relation_exists(connection, "tiering.late_unit") and execute(
        connection,
        "DELETE FROM tiering.late_unit WHERE dataset = %s AND begin_at >= %s AND end_at <= %s",
        (unit.dataset, unit.begin, unit.end),
    ):
        change_moved_ranges(connection, unit.dataset, "-", [(unit.begin, unit.end)])


# -- unused columns: a write that omits only those loses nothing, even if PostgreSQL cannot read the unit -----------


def record_unused_columns(connection: Connection, table: str, unit: Unit, dataset: Dataset) -> None:
    """Record which columns are unused (always NULL or their initial default) in a partition that is being moved.

    A later write that replaces one of these rows can omit such columns without losing data.
    """
    if not partitions.relation_exists(connection, "tiering.late_unit"):
        return
    columns = fetch(connection, _INITIAL, _late_and_hot_tables(connection, dataset))
    unused_columns = _find_unused_columns(
        connection, table, dataset, {str(number): initial for number, _, _, initial in columns}
    )
    execute(
        connection,
        """UPDATE tiering.late_unit SET unused = %s, last_attnum = %s
           WHERE (dataset, begin_at, source) = (%s, %s, %s::regclass)""",
        (json.dumps(unused_columns), max(number for number, *_ in columns), unit.dataset, unit.begin, regclass(table)),
    )


def record_merged_rows(connection: Connection, table: str, unit: Unit, dataset: Dataset) -> None:
    """Update the record of which columns are unused in a moved time range, before the new rows in `table` are added to
    it.
    """
    if not partitions.relation_exists(connection, "tiering.late_unit"):
        return
    _sync_columns(connection, dataset)
    statement = "SELECT begin_at, unused FROM tiering.late_unit WHERE dataset = %s AND begin_at < %s AND end_at > %s"
    for begin, unused_columns in fetch(connection, statement, (unit.dataset, unit.end, unit.begin)):
        execute(  # even if nothing changes: find_older relies on the new version of the row
            connection,
            "UPDATE tiering.late_unit SET unused = %s WHERE (dataset, begin_at) = (%s, %s)",
            (json.dumps(_find_unused_columns(connection, table, dataset, unused_columns)), unit.dataset, begin),
        )


def forget_unused_columns(connection: Connection, dataset: Dataset) -> None:
    """Clear the record of which columns are unused in a dataset's moved rows, so that all columns count as used.

    This is needed when the moved data may contain rows that this database has never seen.
    """
    statement = """UPDATE tiering.late_unit SET unused = '{}', source = NULL,
                       last_attnum = (SELECT relnatts FROM pg_class WHERE oid = %s::regclass) WHERE dataset = %s"""
    execute(connection, statement, (regclass(partitions.hot_parent(dataset)), dataset.name))


def _late_and_hot_tables(connection: Connection, dataset: Dataset) -> tuple[str, str]:
    return regclass(partitions.late_partition(connection, dataset)), regclass(partitions.hot_parent(dataset))


def _sync_columns(connection: Connection, dataset: Dataset) -> None:
    """Record that newly added columns have no values in the rows that were already moved.

    If the application's table has been recreated, as by a dump and restore, the record of unused columns is cleared
    instead.
    """
    late_table, hot_table = _late_and_hot_tables(connection, dataset)
    execute(
        connection,
        """WITH c AS MATERIALIZED (SELECT * FROM tiering.late_columns(%(late)s::regclass, %(hot)s::regclass, 0, '{}'))
           UPDATE tiering.late_unit SET hot_table = %(hot)s::regclass, last_attnum = (SELECT max(attnum) FROM c),
               source = CASE WHEN hot_table = %(hot)s::regclass THEN source END,
               unused = CASE WHEN hot_table <> %(hot)s::regclass THEN '{}'
                   ELSE unused || (SELECT jsonb_object_agg(attnum, initial) FROM c WHERE attnum > last_attnum) END
           WHERE dataset = %(dataset)s
             AND (hot_table <> %(hot)s::regclass OR last_attnum < (SELECT max(attnum) FROM c))""",
        {"late": late_table, "hot": hot_table, "dataset": dataset.name},
    )


def _find_unused_columns(
    connection: Connection, table: str, dataset: Dataset, values: Mapping[str, str | None]
) -> dict[str, str | None]:
    """Return the entries of `values` (attnum → value) whose column has that value in every row of `table`.

    The scan stops as soon as every column has been ruled out.
    """
    column_names = {name for _, name, _, _ in partitions.numbered_columns(connection, table)}
    conditions = {}
    for number, name, pg_type, _ in fetch(connection, _INITIAL, _late_and_hot_tables(connection, dataset)):
        if str(number) in values and name in column_names:
            value = values[str(number)]
            test = sql.SQL("num_nonnulls({}) > 0" if value is None else "{}::text IS DISTINCT FROM {}::{}::text")
            conditions[str(number)] = test.format(sql.Identifier(name), sql.Literal(value), sql.SQL(pg_type))
    while conditions:
        tests = list(conditions.values())
        select = sql.SQL("SELECT {} FROM {} WHERE {} LIMIT 1")
        row = fetch_one(
            connection, select.format(sql.SQL(", ").join(tests), identifier(table), sql.SQL(" OR ").join(tests))
        )
        if row is None:
            break
        conditions = {
            number: test for (number, test), is_used in zip(conditions.items(), row, strict=True) if not is_used
        }
    return {number: values[number] for number in conditions}
