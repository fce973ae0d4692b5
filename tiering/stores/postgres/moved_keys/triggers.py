"""Keep a dataset's guards, and the triggers that enforce them, in line with its table's constraints.

No trigger names a column that a migration could change, because PostgreSQL would then refuse the migration. Each
trigger has a generated function, which rules out a conflict quickly as long as the table is unchanged. In any other
case it calls sql/key_checks.sql. The functions run in the caller's transaction.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from psycopg2.extras import NamedTupleCursor

from tiering.model import Column, Dataset, Kind
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, identifier
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX
from tiering.stores.postgres.locks import BRIEF_MS, lock_briefly
from tiering.stores.postgres.moved_keys.constraints import FOREIGN, UNIQUE, Constraint
from tiering.stores.postgres.moved_keys.index import clock_name
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.times import trigger_time

_FUNCTION = """
CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = {path} SET plan_cache_mode = force_generic_plan AS {body};
REVOKE ALL ON FUNCTION {name} FROM PUBLIC; GRANT EXECUTE ON FUNCTION {name} TO {owner};
COMMENT ON FUNCTION {name} IS {digest}"""
"""The table's owner needs the privilege to create partitions. Anybody else could run code with Tiering's rights."""

# Most INSERT statements cannot skip a row. For a long text, that is found out only once.
_SKIP = """
    IF TG_WHEN = 'BEFORE' THEN
        IF current_setting('tiering.plain_insert', true) <> ''
            AND current_setting('tiering.plain_insert', true) = date_part('epoch', statement_timestamp())::text THEN
            RETURN NEW;
        END IF;
        GET DIAGNOSTICS context = PG_CONTEXT;
        context := substr(context, strpos(context || E'\\n', E'\\n') + 1);
        IF strpos(context, 'SQL') = 0 AND current_query() COLLATE "C" NOT ILIKE ALL ('{{%nothing%,%execute%}}') THEN
            IF octet_length(current_query()) > 1000 THEN
                context := set_config('tiering.plain_insert', date_part('epoch', statement_timestamp())::text, true);
            END IF;
            RETURN NEW;
        END IF;
    END IF;"""

# PostgreSQL prepares each expression again in every transaction, so a new serial key meets as few as possible.
_ABOVE_MARKS = """
    IF {is_unaltered} THEN
        IF {tests} THEN
            RETURN NEW;
        END IF;
    END IF;"""

_BODY = """
#variable_conflict use_column
DECLARE
    context text;
    {declarations}
BEGIN{above_marks}{skip}
    IF current_setting('tiering.late', true) = 'replace' THEN
        IF coalesce(current_setting('tiering.keys', true), '') = '' THEN
            RETURN NEW;
        END IF;
    END IF;
    IF {is_unaltered} THEN <<quick>> BEGIN
        {assignments}
        IF TG_OP = 'UPDATE' THEN
            IF {is_unchanged} THEN
                RETURN NEW;
            END IF;
        END IF;
        IF {is_deferrable} OR current_setting('transaction_isolation') NOT LIKE 'read %' THEN
            EXIT quick WHEN {is_deferrable} OR tiering.predates_move({clock}::regclass, '10 min');
        END IF;
        IF NOT ({may_be_moved}) THEN
            RETURN NEW;
        END IF;
    {handler}END; END IF;
    {check}
    RETURN NEW;
END"""

# Starting a scan costs more than a search, so all keys share one pair of scans.
_MAY_BE_MOVED = """EXISTS (
    SELECT FROM (VALUES {}) k (guard, key) JOIN tiering.key_run r USING (guard) WHERE r.high >= key AND r.low <= key
       AND (SELECT key = ANY (keys) FROM tiering.key_block WHERE run = r.id AND high >= key ORDER BY high LIMIT 1))"""
_IS_PENDING = "EXISTS (SELECT FROM tiering.key_set WHERE dataset = {} AND is_pending)"

_CHECK_UNIQUE = """IF TG_WHEN = 'AFTER' THEN
        PERFORM tiering.check_unique({0}, tiering.guarded_table(TG_RELID, TG_NAME), TG_OP = 'UPDATE', OLD, NEW);
    ELSIF tiering.skips_row({0}, tiering.guarded_table(TG_RELID, TG_NAME), context, NEW) THEN
        RETURN NULL;
    END IF;"""
_CHECK_REFERENCE = """PERFORM tiering.check_reference(
        {0}, tiering.guarded_table(TG_RELID, TG_NAME), TG_OP = 'UPDATE', OLD, NEW);"""

_GUARD_COLUMNS = (
    "root, table_name, table_id, name, object_id, shape, definition, field_ids, field_id, time_sql, replaces, has_key, "
    "cascades"
)


@dataclass(frozen=True, slots=True)
class _Trigger:
    table: str
    name: str
    function: str
    definition: str


def gate_name(dataset: Dataset) -> str:
    """Return the name under which `late_guard` keeps the time ranges of a partitioned table that have moved keys."""
    return f"{dataset.name} keys"


def install_guards(
    connection: Connection, dataset: Dataset, columns: Sequence[Column], constraints: Sequence[Constraint]
) -> None:
    """Give a dataset exactly the guards of these constraints. No table is locked if it has its triggers already."""
    late_guard.install_script(connection, "tiering.key_guard", "statements", "moved_keys", "key_checks")
    _record_guards(connection, dataset, columns, constraints)
    keys = _list_keys(connection, dataset, "NEW")
    old_keys = _list_keys(connection, dataset, "OLD")
    tables = {(constraint.kind, constraint.name): constraint.checked_table for constraint in constraints}
    is_partitioned = partitions.has_unit_partitions(connection, dataset)
    marked_guards = [guard for guard, key in keys.items() if _has_mark(key, is_partitioned)]
    _set_sequences(
        connection, dataset, ["taken", "fresh", *(f"max {guard}" for guard in marked_guards)] if keys else []
    )

    triggers: list[_Trigger] = []
    if unique_guards := [guard for guard, key in keys.items() if key.kind == UNIQUE]:
        pairs = [(keys[guard], old_keys[guard]) for guard in unique_guards]
        function = f"moved_{dataset.name} check"
        _create_function(connection, dataset, function, pairs, is_partitioned)
        triggers += _unique_triggers(connection, dataset, columns, function, is_partitioned)
    for guard, key in keys.items():
        if key.kind == FOREIGN and (table := tables.get((FOREIGN, key.name))):
            function = f"moved_{dataset.name} check {guard}"
            _create_function(connection, dataset, function, [(old_keys[guard], key)], is_partitioned)
            triggers.append(
                _Trigger(table, f"reference_{guard}", function, "AFTER DELETE OR UPDATE ON {} FOR EACH ROW")
            )
    _set_triggers(connection, dataset, triggers)


def _has_mark(key: Any, is_partitioned: bool) -> bool:
    """Return whether a sequence has a guard's highest key, so that a new serial key needs no search."""
    return key.kind == UNIQUE and key.recipe == "((value)::bigint)" and not is_partitioned


def _set_sequences(connection: Connection, dataset: Dataset, events: Sequence[str]) -> None:
    statement = """SELECT 'tiering.' || relname FROM pg_class WHERE relnamespace = 'tiering'::regnamespace
                   AND relkind = 'S' AND relname BETWEEN %(prefix)s::name AND (%(prefix)s || 'z')::name"""
    present = {name for (name,) in fetch(connection, statement, {"prefix": f"moved_{dataset.name} "})}
    wanted = {clock_name(dataset.name, event) for event in events}
    for name in sorted(wanted - present):
        execute_format(connection, "CREATE SEQUENCE {} MINVALUE -9223372036854775808", name)
    for name in sorted(present - wanted):
        execute_format(connection, "DROP SEQUENCE {}", name)


def _fetch_keys(connection: Connection, dataset: Dataset, row: str) -> list[Any]:
    with connection.cursor(cursor_factory=NamedTupleCursor) as cursor:
        statement = """SELECT *, %(table)s::regclass::oid AS table_id
                       FROM tiering.list_keys(%(name)s, %(table)s::regclass, %(row)s)"""
        cursor.execute(statement, {"name": dataset.name, "table": regclass(dataset.hot_table), "row": row})
        return cursor.fetchall()


def _list_keys(connection: Connection, dataset: Dataset, row: str) -> dict[int, Any]:
    return {key.guard: key for key in reversed(_fetch_keys(connection, dataset, row)) if key.is_current}


def _record_guards(
    connection: Connection, dataset: Dataset, columns: Sequence[Column], constraints: Sequence[Constraint]
) -> None:
    """Update the table `tiering.key_guard`. A constraint whose keys are computed differently now gets a new guard."""
    wanted = {(constraint.kind, constraint.name): constraint for constraint in constraints}
    by_name = {column.name: column for column in columns}
    time_sql = None
    if not dataset.parent:
        time_sql = trigger_time(dataset, by_name[dataset.time_column].kind, "new").as_string(connection)
    kept_guards: dict[tuple[str, str, str], int] = {}
    for key in _fetch_keys(connection, dataset, "NEW"):
        identity = key.kind, key.shape, key.recipe  # two indexes can be the same
        if (key.kind, key.name) not in wanted or identity in kept_guards:
            continue
        column = by_name[key.columns[0]] if key.is_plain and len(key.columns) == 1 else None
        field_id = column.field_id if column and column.kind is not Kind.EXACT_TEXT else None
        has_key = key.is_plain and {*dataset.key, dataset.time_column} <= set(key.columns)
        values = (
            *(dataset.root.name, dataset.hot_table, key.table_id, key.name, key.object_id, key.shape, key.definition),
            [by_name[name].field_id for name in key.columns],
            *(field_id, time_sql, dataset.late != "refuse", has_key, wanted[key.kind, key.name].cascades_in(dataset)),
        )
        typed_values = "%s, %s, %s::oid, %s, %s::oid, %s, %s, %s::int[], %s::int, %s::text, %s, %s, %s"
        if key.is_current and key.guard not in kept_guards.values():
            update = f"""UPDATE tiering.key_guard SET ({_GUARD_COLUMNS}) = ({typed_values})
                         WHERE id = %s AND ({_GUARD_COLUMNS}) IS DISTINCT FROM ({typed_values})"""
            execute(connection, update, (*values, key.guard, *values))
            kept_guards[identity] = key.guard
        else:
            insert = f"""INSERT INTO tiering.key_guard (dataset, kind, recipe, {_GUARD_COLUMNS})
                         VALUES (%s, %s, %s, {typed_values}) RETURNING id"""
            kept_guards[identity] = fetch_value(connection, insert, (dataset.name, key.kind, key.recipe, *values))
    execute(
        connection,
        """WITH guards AS (DELETE FROM tiering.key_guard WHERE dataset = %(name)s AND id <> ALL(%(kept)s::int[])
                           RETURNING id),
                runs AS (DELETE FROM tiering.key_run WHERE guard = ANY(ARRAY(TABLE guards)) RETURNING id),
                sets AS (DELETE FROM tiering.key_set WHERE dataset = %(name)s AND %(kept)s::int[] = '{}')
           DELETE FROM tiering.key_block WHERE run = ANY(ARRAY(TABLE runs))""",
        {"name": dataset.name, "kept": list(kept_guards.values())},
    )


def _create_function(
    connection: Connection, dataset: Dataset, name: str, pairs: Sequence[tuple[Any, Any]], is_partitioned: bool
) -> None:
    """Create the function of a trigger. Each pair has a key in the row that is checked, and in its other version."""
    first = pairs[0][0]
    indexes = [key.index_id for key, _ in pairs]
    facts = "SELECT tiering.digest_indexes(oid, %s::oid[]), relowner::regrole::text FROM pg_class WHERE oid = %s"
    [(index_digest, owner)] = fetch(connection, facts, (indexes, first.checked_table))
    dataset_name = sql.Literal(dataset.name).as_string(connection)
    variables = {key.guard: f'"key {key.guard}"' for key, _ in pairs}
    tests = [_MAY_BE_MOVED.format(", ".join(f"({guard}, {variable})" for guard, variable in variables.items()))]
    if is_partitioned:
        tests.append(_IS_PENDING.format(dataset_name))

    def sequence(event: str) -> str:
        return sql.Literal(regclass(clock_name(dataset.name, event))).as_string(connection)

    has_expressions = any(key.checked_key.startswith("(SELECT") for key, _ in pairs)
    may_break = has_expressions or any("." in key.recipe for key, _ in pairs)
    is_unaltered = f"tiering.digest_indexes('{first.checked_table}'::regclass, ARRAY{indexes}::oid[]) = {index_digest}"
    above_marks = ""
    if all(_has_mark(key, is_partitioned) for key, _ in pairs):
        marks = [f"{key.checked_key} > pg_sequence_last_value({sequence(f'max {key.guard}')})" for key, _ in pairs]
        above_marks = _ABOVE_MARKS.format(is_unaltered=is_unaltered, tests=" AND ".join(marks))
    body = _BODY.format(
        above_marks=above_marks,
        is_unaltered=is_unaltered,
        declarations=" ".join(f"{variable} bigint;" for variable in variables.values()),
        skip=_SKIP.format() if first.kind == UNIQUE else "",
        assignments=" ".join(f"{variables[key.guard]} := {key.checked_key};" for key, _ in pairs),
        is_unchanged=" AND ".join(
            f"{variables[key.guard]} IS NOT DISTINCT FROM ({key.checked_key})" for _, key in pairs
        ),
        is_deferrable=first.is_deferrable,
        clock=sequence("taken"),
        may_be_moved=" OR ".join(tests),
        # A function, type or collation can be renamed without a change of the table.
        handler="EXCEPTION WHEN OTHERS THEN NULL; " if may_break else "",
        check=_CHECK_UNIQUE.format(dataset_name) if first.kind == UNIQUE else _CHECK_REFERENCE.format(first.guard),
    )
    path = "pg_catalog, pg_temp"
    if has_expressions:  # their functions may need the path with which a move evaluates them
        trusted = """SELECT name FROM unnest(current_schemas(false)) name
                     WHERE name <> 'pg_catalog' AND NOT has_schema_privilege('public', name, 'CREATE')"""
        schemas = [schema for (schema,) in fetch(connection, trusted)]
        path = ", ".join(["pg_catalog", *map(partitions.quote_name, schemas), "pg_temp"])
    function = sql.Identifier("tiering", name)
    digest = hashlib.sha256(f"{body}{owner}{path}".encode()).hexdigest()[:16]
    comment = "SELECT obj_description(to_regproc(%s), 'pg_proc')"
    if fetch_value(connection, comment, (function.as_string(connection),)) != digest:
        parts = {"body": sql.Literal(body), "owner": sql.SQL(owner), "digest": sql.Literal(digest)}
        execute(connection, sql.SQL(_FUNCTION).format(name=function, path=sql.SQL(path), **parts))


def _unique_triggers(
    connection: Connection, dataset: Dataset, columns: Sequence[Column], function: str, is_partitioned: bool
) -> Iterator[_Trigger]:
    """Yield the trigger that skips a row for DO NOTHING, and the one that refuses a duplicate.

    The latter fires after the write, because that may have waited for the move of the row with the same key.
    """
    skipping_table = dataset.hot_table
    condition = ""
    if is_partitioned:  # every unique index has the time, and no migration can change a partition key
        skipping_table = partitions.late_partition(connection, dataset)
        late_guard.change_moved_ranges(connection, gate_name(dataset), "+", [])
        time = trigger_time(dataset, next(c.kind for c in columns if c.name == dataset.time_column), "new")
        gate = sql.SQL(" WHEN ({} <@ {})").format(time, late_guard.moved_function(gate_name(dataset)))
        condition = gate.as_string(connection).replace("{", "{{").replace("}", "}}")
    yield _Trigger(skipping_table, "skip", function, f"BEFORE INSERT ON {{}} FOR EACH ROW{condition}")
    yield _Trigger(dataset.hot_table, "unique", function, f"AFTER INSERT OR UPDATE ON {{}} FOR EACH ROW{condition}")


def _set_triggers(connection: Connection, dataset: Dataset, triggers: Sequence[_Trigger]) -> None:
    """Create the missing triggers, and drop the dataset's other ones with their functions."""
    statement = """SELECT proname, nspname || '.' || relname, tgname, encode(tgargs, 'escape') FROM pg_proc p
                   LEFT JOIN (pg_trigger JOIN pg_class c ON c.oid = tgrelid JOIN pg_namespace n ON n.oid = relnamespace)
                          ON tgfoid = p.oid AND tgparentid = 0 AND nspname !~ '^_timescaledb'
                   WHERE pronamespace = 'tiering'::regnamespace AND proname ^@ %s AND proname >= %s"""
    present = fetch(connection, statement, (f"moved_{dataset.name} check",) * 2)
    # The argument only shows which definition a trigger has.
    wanted = {
        (
            t.function,
            t.table,
            TRIGGER_PREFIX + t.name,
            hashlib.sha256(t.definition.encode()).hexdigest()[:8] + "\\000",
        ): t
        for t in triggers
    }
    places = {key[:3] for key in wanted}
    functions = {trigger.function for trigger in triggers}
    for function, table, name, _ in present:
        if table and (function, table, name) not in places:
            _lock(connection, table, allows_readers=False)
            if function in functions:
                execute_format(connection, "DROP TRIGGER {} ON {}", sql.Identifier(name), table)
    # This also drops a trigger from a table that the role does not own.
    for function in {function for function, *_ in present} - functions:
        execute_format(connection, "DROP FUNCTION {} CASCADE", sql.Identifier("tiering", function))
    for key, trigger in wanted.items():
        if key not in present:
            _lock(connection, trigger.table, allows_readers=True)
            create = sql.SQL("CREATE OR REPLACE TRIGGER {} {} EXECUTE FUNCTION {}({})").format(
                sql.Identifier(key[2]),
                sql.SQL(trigger.definition).format(identifier(trigger.table)),
                sql.Identifier("tiering", trigger.function),
                sql.Literal(key[3][:8]),
            )
            execute(connection, create)


def _lock(connection: Connection, table: str, *, allows_readers: bool) -> None:
    if fetch_value(connection, "SELECT has_table_privilege(%s, 'UPDATE, DELETE')", (regclass(table),)):
        lock_briefly(connection, table, allows_readers=allows_readers)
    else:  # without those privileges, only the statement itself can take the lock
        execute(connection, "SET LOCAL lock_timeout = %s", (BRIEF_MS,))
