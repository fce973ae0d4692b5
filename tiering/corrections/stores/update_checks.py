"""Check in PostgreSQL's catalog that an UPDATE can be applied to moved rows with the same effect as in the table.

`tiering update` refuses statements for which that is not so, for example those that call `now()`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import psycopg2
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections.stores.update_clock import casts_clock_word, has_clock_literal
from tiering.corrections.stores.update_triggers import (
    TriggerChoice,
    choose_stamped_columns,
    describe_plain_update,
    list_triggers,
    require_suppressible,
)
from tiering.model import Column, Dataset, Kind
from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.query.plan import BadQuery
from tiering.stores.postgres import partitions
from tiering.stores.postgres.catalog_sql import COLUMN_NAMES, TREE
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, owner_settings
from tiering.stores.postgres.hypertables.compressed_writes import has_compressed_chunks
from tiering.stores.postgres.matching import mentions_name
from tiering.stores.postgres.partitions import quote_name, regclass
from tiering.stores.postgres.rows.constraints import outgoing_keys
from tiering.stores.postgres.time_settings import database_times, use_times

NEW_ROW = "new row"
"""The SQL alias for a row with its new values, used in the conditions that test constraints."""

_OBSTACLES = f"""{TREE}, changed AS (SELECT attrelid, attnum FROM pg_attribute
                                     WHERE attrelid IN (TABLE tree) AND attname = ANY(%(names)s::name[]))
    SELECT format('the index %%s cannot compare the new values with moved rows', indexrelid::regclass)
    FROM pg_index JOIN changed ON attrelid = indrelid
    WHERE (indisunique OR indisexclusion) AND (attnum = ANY(indkey[0:indnkeyatts - 1])
       OR concat(indexprs, indpred) ~ format(':varattno (0|%%s) ', attnum))
    UNION ALL
    SELECT format('only some partitions have the constraint %%I', conname)
    FROM pg_constraint JOIN changed ON attrelid = conrelid AND attnum = ANY(conkey)
    WHERE contype IN ('c', 'f') AND conrelid <> to_regclass(%(table)s) AND conislocal
      AND conname NOT IN (SELECT conname FROM pg_constraint WHERE conrelid = to_regclass(%(table)s))
    UNION ALL
    SELECT 'row-level security applies to this role' WHERE row_security_active(to_regclass(%(table)s))"""
# An UPDATE evaluates every check, so a row that violates one that is NOT VALID is refused whichever column is set.
_CONSTRAINTS = f"""SELECT conname, pg_get_expr(conbin, conrelid) FROM pg_constraint
                   WHERE conrelid = to_regclass(%s) AND contype IN ('c', 'f') AND conparentid = 0
                     AND (0 = ANY(conkey) OR {COLUMN_NAMES.format("conkey", "conrelid")} && %s
                          OR contype = 'c' AND NOT convalidated AND coalesce(to_jsonb(pg_constraint) ->> 'conenforced',
                                                                             'true')::boolean) ORDER BY 1"""
_LIMITED_TYPES = r"""
    WITH RECURSIVE types (name, type, modifier) AS (
        SELECT attname, atttypid, atttypmod FROM pg_attribute WHERE attrelid = to_regclass(%s)
        UNION ALL SELECT name, typbasetype, typtypmod FROM types JOIN pg_type t ON t.oid = type WHERE typtype = 'd')
    SELECT name, format_type(type, modifier) FROM types
    WHERE format_type(type, modifier) ~ '^(character|bit)( varying)?\(\d+\)'"""
_COMPUTED_COLUMNS = """SELECT attname FROM pg_attribute
                       WHERE attrelid = to_regclass(%s) AND (attgenerated <> '' OR attidentity = 'a')"""

# Built-in functions are no dependencies of a view, so they are read from its tree. Those that are stable depend only
# on settings, which our sessions fix, except for the ones that are named here. A user's stable one may read any table.
_UNSTABLE_FUNCTIONS = r"""
    SELECT proname FROM regexp_matches(%s, ':(?:funcid|opfuncid|aggfnoid) (\d+)', 'g') found
    JOIN pg_proc p ON p.oid = found[1]::oid JOIN pg_language l ON l.oid = prolang
    WHERE provolatile = 'v' OR provolatile = 's' AND (
        pronamespace <> 'pg_catalog'::regnamespace AND lanname <> 'c' OR (proname, pronargs) = ('age', 1)
        OR proname ~ '^(now|(transaction|statement)_timestamp|txid_.*|pg_.*|.*_to_xml.*)$'
        OR proname ~ '^(date|time|timetz|timestamp|timestamptz)_in$')"""
_UNREADABLE_RELATIONS = """
    SELECT c.relname FROM pg_depend JOIN pg_rewrite r ON (r.tableoid, r.oid) = (classid, objid)
    JOIN pg_class c ON (c.tableoid, c.oid) = (refclassid, refobjid)
    WHERE ev_class = 'pg_temp.update_statement'::regclass AND relpersistence <> 't'
      AND (relkind NOT IN ('r', 'p', 'm') OR relname = ANY(%s::name[]) OR relnamespace::regnamespace::text = 'warm'
           OR coalesce(pg_partition_root(c.oid), c.oid) IN (SELECT to_regclass(unnest(%s::text[]))))"""


@dataclass(frozen=True, slots=True)
class RowChange:
    """An UPDATE in a form that can be applied to rows outside their table. Its SQL uses the dataset's name as the
    alias.

    Attributes:
        expressions: The SQL expression for the new value of each column that the user sets.
        generated: The expression of each generated column that depends on those columns.
        columns: All columns that are set or generated.
        violations: For each constraint's description, a SQL condition that is true if the updated row violates it.
        limited_types: The type of each column whose length is limited, such as `varchar(10)`.
        trigger_names: The triggers and rules that must not run when hot rows are updated.
        times: The time zone and date style for `expressions` and `condition`. Constraints always use the database's
            own.
    """

    expressions: Mapping[str, str]
    condition: str
    generated: Mapping[str, str]
    columns: tuple[Column, ...]
    violations: Mapping[str, str]
    limited_types: Mapping[str, str]
    trigger_names: tuple[str, ...] = ()
    times: TimeSettings = TIERING_TIMES

    @property
    def violation_sql(self) -> str:
        """A SQL expression that yields the index of the first constraint that the updated row violates, or NULL."""
        # The first test is never true. It makes PostgreSQL compute every new value, and so raise their errors.
        names = ", ".join(quote_name(column.name) for column in self.columns)
        tests = [f"WHEN {test} THEN {position}" for position, test in enumerate(self.violations.values())]
        return f"CASE WHEN num_nulls({names}) < 0 THEN -1 {' '.join(tests)} END"


def plan_change(
    connection: Connection,
    dataset: Dataset,
    live: Sequence[Column],
    expressions: Mapping[str, str],
    condition: str,
    choice: TriggerChoice | None,
) -> RowChange:
    """Describe an UPDATE of a table completely, including the generated columns and constraints that it affects.

    If `choice` asks to fire a trigger that sets a timestamp, that column is added too. Pass `choice=None` if no hot row
    will change, in which case triggers are not inspected.

    Raises:
        BadArgument: A column does not exist, or must not change.
        Unsupported: The table has a feature whose effect on moved rows cannot be reproduced, such as row-level
            security.
    """
    table = dataset.hot_table
    computed_names = {name for (name,) in fetch(connection, _COMPUTED_COLUMNS, (regclass(table),))}
    settable_names = [column.name for column in live if column.name not in computed_names]
    for name in sorted(expressions.keys() - set(settable_names)):
        hint = f"Choose one of these columns: {', '.join(settable_names)}."
        raise errors.BadArgument("update", dataset.name, f"the table has no column {name} that can be set", hint)
    defaults = partitions.column_defaults(connection, table)
    computed = {name: text for name, text in defaults.items() if name in computed_names}
    generated = _find_generated(computed, expressions)
    triggers = []
    if choice is not None:
        triggers = list_triggers(connection, table, [*expressions, *generated])
        if stamped_columns := choose_stamped_columns(dataset, triggers, choice):
            expressions = {**expressions, **_stamp_expressions(connection, live, stamped_columns)}
            generated = _find_generated(computed, expressions)
            triggers = list_triggers(connection, table, [*expressions, *generated])
        require_suppressible(dataset, triggers)
    columns = tuple(column for column in live if column.name in expressions or column.name in generated)
    names = [column.name for column in columns]
    _reject_identifying_columns(dataset, names)

    arguments = {"table": regclass(table), "names": names}
    causes = [cause for (cause,) in fetch(connection, _OBSTACLES, arguments)]
    if has_compressed_chunks(connection, table):
        causes.append("rows in compressed chunks cannot be locked")
    if causes:
        raise unsupported_error(dataset, causes[0])
    violations = _list_violations(connection, dataset, columns)
    limited_types = dict(fetch(connection, _LIMITED_TYPES, (regclass(table),)))
    trigger_names = tuple(sorted({trigger.name for trigger in triggers}))
    return RowChange(expressions, condition, generated, columns, violations, limited_types, trigger_names)


def _stamp_expressions(connection: Connection, live: Sequence[Column], names: Collection[str]) -> dict[str, str]:
    """Return the current time as a SQL constant for each named column, so that every updated row gets the same time."""
    # The owner's trigger would run in the database's time zone, even if this installation keeps UTC.
    with database_times(connection):
        [(instant, local_time)] = fetch(connection, "SELECT to_json(now()), to_json(localtimestamp)")
    local_names = {column.name for column in live if column.kind in (Kind.TIMESTAMP, Kind.DATE)}
    instant_sql = f"'{instant}'::timestamptz"
    return {name: f"'{local_time}'::timestamp" if name in local_names else instant_sql for name in names}


def _find_generated(computed: Mapping[str, str], set_names: Collection[str]) -> dict[str, str]:
    generated = {}
    for name, text in computed.items():
        if any(mentions_name(text, source) for source in set_names):
            generated[name] = text
    return generated


def unsupported_error(dataset: Dataset, cause: str) -> errors.Unsupported:
    """Build the error for an update that is possible only after the rows are moved back into their table."""
    return errors.Unsupported(
        "update", dataset.name, cause, f"To update this table anyway, {describe_plain_update(dataset)}"
    )


def _reject_identifying_columns(dataset: Dataset, names: Sequence[str]) -> None:
    roles = dict.fromkeys(dataset.key, "part of the key")
    roles[dataset.subject] = "the subject, by which an erasure finds a person's rows"
    if dataset.tenant_retention:
        roles[dataset.tenant_retention.column] = "the tenant, which decides a row's retention"
    roles[dataset.time_column] = "the time, which decides where a row is stored"
    for name in names:
        if name in roles:
            # Inserting new rows and deleting the old ones is no way out: a new row replaces an old one with its key.
            hint = f"To change {name}, {describe_plain_update(dataset)}"
            raise errors.BadArgument(
                "update", dataset.name, f"this command cannot change {name}, because {name} is {roles[name]}", hint
            )


def _list_violations(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> dict[str, str]:
    table = dataset.hot_table
    names = [column.name for column in columns]
    violations = {}
    for name, _, is_not_null in partitions.described_columns(connection, table):
        if is_not_null and name in names:
            violations[f"the NOT NULL constraint of {name}"] = f"num_nulls({quote_name(name)}) = 1"
    own_tables = {member.hot_table for member in dataset.family}
    keys = {key.name: key for key in outgoing_keys(connection, table) if key.target not in own_tables}
    for name, check in fetch(connection, _CONSTRAINTS, (regclass(table), names)):
        if check:
            violations[f"the check constraint {name}"] = f"({check}) IS FALSE"
        elif name in keys:
            violations[f"the foreign key {name}"] = keys[name].orphan_condition(NEW_ROW).as_string(connection)
        else:
            raise unsupported_error(dataset, f"the foreign key {name} cannot be checked for moved rows")
    return violations


def require_repeatable(connection: Connection, dataset: Dataset, change: RowChange, tiered: Sequence[Dataset]) -> None:
    """Check that the user's SQL for an update is valid, and gives a row the same result in any transaction and tier.

    Raise BadQuery if it does not.
    """
    alias = quote_name(dataset.name)
    # Text that closes the parenthesis cannot also be valid inside CASE. As in an UPDATE, WHERE refuses aggregates.
    tests = [f"(\n{change.condition}\n) AND CASE WHEN\n{change.condition}\nTHEN true END"]
    for text in change.expressions.values():
        tests.append(f"(\n{text}\n) IS NULL AND CASE WHEN true THEN\n{text}\nEND IS NULL")
    create = "CREATE TEMP TABLE update_empty ON COMMIT DROP AS TABLE {} WITH NO DATA"
    execute_format(connection, create, dataset.hot_table)
    with map_statement_errors(dataset), owner_settings(connection), use_times(connection, change.times):
        where = " AND ".join(tests)
        execute(connection, f"CREATE TEMP VIEW update_statement AS SELECT FROM update_empty {alias} WHERE {where}")
        update = f"UPDATE update_empty {alias} SET {assignments_sql(change.expressions)} WHERE (\n{change.condition}\n)"
        execute(connection, f"EXPLAIN {update}")
        reads_clock = has_clock_literal(connection, update)
    describe = """SELECT ev_action::text, pg_get_viewdef(ev_class) FROM pg_rewrite
                  WHERE ev_class = 'pg_temp.update_statement'::regclass"""
    [(tree, definition)] = fetch(connection, describe)
    tiered_names = [other.name for other in tiered], [regclass(other.hot_table) for other in tiered]
    relation = fetch_value(connection, _UNREADABLE_RELATIONS, tiered_names)
    function = fetch_value(connection, _UNSTABLE_FUNCTIONS, (tree,))
    execute(connection, "DROP VIEW pg_temp.update_statement")

    has_clock_keyword = re.search(r"\b(CURRENT_(DATE|TIME)|LOCALTIME)", re.sub("'[^']*'", "", definition))
    if function or reads_clock or has_clock_keyword or casts_clock_word(connection, tree):
        clock = f"{function}()" if function else "the current time, as in CURRENT_DATE, 'now' or 'today',"
        cause = f"the update runs in several transactions, and {clock} may have another value in each of them"
        raise BadQuery("update", dataset.name, cause, "Write a constant, or use an IMMUTABLE function.")
    if relation:
        hint = "A subquery can read only tables that are not tiered. Copy the values that you need to such a table."
        raise BadQuery("update", dataset.name, f"a subquery reads {relation}, which is a view or has moved rows", hint)
    if re.search(r":varattno (0|-\d+) ", tree):
        raise BadQuery(
            "update",
            dataset.name,
            "--set or --where uses a whole row or a system column, which is not supported for moved rows",
            "Refer to the table's own columns by name.",
        )


def assignments_sql(expressions: Mapping[str, str]) -> str:
    """Return the assignments of a SET clause, with line breaks that end any `--` comment in an expression."""
    return ", ".join(f"{quote_name(name)} = (\n{text}\n)" for name, text in expressions.items())


@contextmanager
def map_statement_errors(dataset: Dataset, hint: str = "") -> Iterator[None]:
    """Convert PostgreSQL errors from a user's invalid SQL, or from computing a value, into BadQuery."""
    try:
        yield
    except (psycopg2.DataError, psycopg2.IntegrityError, psycopg2.ProgrammingError, psycopg2.NotSupportedError) as exc:
        hint = hint or "Write --set and --where as in an UPDATE. A subquery can read tables that are not tiered."
        cause = str(exc.diag.message_primary).replace("in WHERE", "in UPDATE")
        raise BadQuery("update", dataset.name, cause, hint) from exc
