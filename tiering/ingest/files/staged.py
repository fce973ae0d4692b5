"""Load rows by a temporary table, where PostgreSQL's own rules find the lines that do not fit or are there already."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.ingest.files.feed import copied_in, copy_in, silent
from tiering.ingest.files.plan.values import are_exact
from tiering.ingest.files.reading import LINE, Understood
from tiering.lifecycle import install
from tiering.model import Dataset
from tiering.policy.spans import unit_of
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.connection import execute, fetch, fetch_one, identifier, names

PROBLEMS_SHOWN = 20
STAGES = ("loaded_in_part", "loaded_text", "loaded", "met")


def load_staged(
    stores: Stores, connection: Connection, dataset: Dataset, found: Understood, subject: str, on_conflict: str
) -> dict[str, int]:
    """Load a table's rows in the open transaction; return the counts of `Loaded`.

    Raises:
        SchemaMismatch: rows do not fit the table, each other or the hot tier; each is named with its line.
        PermanentError: rows belong to units that have left the hot tier, and `on_conflict` is not "replace".
    """
    columns = [one.column for one in found.matched.inputs]
    types = {one.column: one.pg_type for one in found.matched.inputs}
    rows = _stage(connection, found, types, subject) if are_exact(types.values()) else None
    if rows is None:
        rows = _stage_text(connection, found, columns)
        _refuse_bad(connection, subject, dataset, types)
        _cast(connection, types)
    execute(connection, sql.SQL("CREATE INDEX ON pg_temp.loaded ({})").format(names(dataset.key)))
    execute(connection, "ANALYZE pg_temp.loaded")
    _refuse_doubles(connection, subject, dataset)
    instants = _instants(connection, dataset)
    make_units(stores, dataset, instants)
    late = late_rows(stores, connection, dataset, instants)
    if late and on_conflict != "replace":
        # Whether they differ from what those tiers hold is not looked up here, and by key they would win.
        raise errors.PermanentError(
            "load",
            subject,
            f"{late:,} rows belong to units that have left the hot tier; nothing was loaded",
            "With --on-conflict replace they are loaded, and win over the older rows of their keys.",
        )
    counts = _insert(connection, subject, dataset, columns, on_conflict)
    for name in STAGES:  # the next table of the file makes its own
        renamed = sql.Identifier(f"{name}_{id(found)}")
        execute(
            connection, sql.SQL("ALTER TABLE IF EXISTS pg_temp.{} RENAME TO {}").format(sql.Identifier(name), renamed)
        )
    return {"rows": rows, "late": late} | counts


def _stage(connection: Connection, found: Understood, types: Mapping[str, str], subject: str) -> int | None:
    """Copy the rows into a table of their types; None where a value does not fit."""
    fields = sql.SQL(", ").join(sql.SQL("{} {}").format(sql.Identifier(name), sql.SQL(types[name])) for name in types)
    execute(
        connection,
        sql.SQL("CREATE TEMP TABLE loaded ({} bigint, {}) ON COMMIT DROP").format(sql.Identifier(LINE), fields),
    )
    rows = copied_in(connection, subject, sql.Identifier("pg_temp", "loaded"), found, [LINE, *types], silent)
    if rows is None:
        execute(connection, "ALTER TABLE pg_temp.loaded RENAME TO loaded_in_part")
    return rows


def _stage_text(connection: Connection, found: Understood, columns: Sequence[str]) -> int:
    fields = sql.SQL(", ").join(sql.SQL("{} text").format(sql.Identifier(name)) for name in columns)
    execute(
        connection,
        sql.SQL("CREATE TEMP TABLE loaded_text ({} bigint, {}) ON COMMIT DROP").format(sql.Identifier(LINE), fields),
    )
    return copy_in(connection, sql.Identifier("pg_temp", "loaded_text"), found, [LINE, *columns])


# -- judged by PostgreSQL ---------------------------------------------------------------------------------------


def _refuse_bad(connection: Connection, subject: str, dataset: Dataset, types: Mapping[str, str]) -> None:
    """Refuse a file with values that their columns do not take, or would round, or NULL in the key."""
    tests = []
    for name, pg_type in types.items():
        if connection.server_version >= 160000:  # older ones refuse the first bad value by the cast, without its line
            test = "WHEN {c} IS NOT NULL AND NOT pg_input_is_valid({c}, {t}) THEN {m} || quote_literal({c})"
            message = sql.Literal(f"{name} is no {pg_type}: ")
            tests.append(sql.SQL(test).format(c=sql.Identifier(name), t=sql.Literal(pg_type), m=message))
        if pg_type.startswith("numeric("):
            # PostgreSQL rounds to a column's scale silently; a lost digit is a changed value.
            tests.append(
                sql.SQL("WHEN {c}::numeric <> {c}::numeric::{t} THEN {m} || {c}").format(
                    c=sql.Identifier(name), t=sql.SQL(pg_type), m=sql.Literal(f"{name} would be rounded to {pg_type}: ")
                )
            )
    tests += [
        sql.SQL("WHEN {} IS NULL THEN {}").format(sql.Identifier(name), sql.Literal(f"{name} is empty"))
        for name in dict.fromkeys((*dataset.key, dataset.time_column))
    ]
    bad = fetch(
        connection,
        sql.SQL(
            """SELECT {line}, problem, count(*) OVER () FROM (SELECT {line}, CASE {tests} END AS problem
               FROM pg_temp.loaded_text) judged WHERE problem IS NOT NULL ORDER BY 1 LIMIT {limit}"""
        ).format(line=sql.Identifier(LINE), tests=sql.SQL(" ").join(tests), limit=sql.Literal(PROBLEMS_SHOWN)),
    )
    _refuse(subject, bad)


def _refuse(subject: str, bad: list[tuple[Any, ...]]) -> None:
    if bad:
        shown = "; ".join(f"line {line}: {problem}" for line, problem, _ in bad)
        more = f"; and {bad[0][2] - len(bad)} more" if bad[0][2] > len(bad) else ""
        raise errors.SchemaMismatch(
            "load", subject, f"{bad[0][2]} bad rows: {shown}{more}", "Correct these lines; nothing was loaded."
        )


def _cast(connection: Connection, types: Mapping[str, str]) -> None:
    casts = sql.SQL(", ").join(
        sql.SQL("{0}::{1} AS {0}").format(sql.Identifier(name), sql.SQL(pg_type)) for name, pg_type in types.items()
    )
    execute(
        connection,
        sql.SQL("CREATE TEMP TABLE loaded ON COMMIT DROP AS SELECT {}, {} FROM pg_temp.loaded_text").format(
            sql.Identifier(LINE), casts
        ),
    )


def _refuse_doubles(connection: Connection, subject: str, dataset: Dataset) -> None:
    doubled = fetch(
        connection,
        sql.SQL(
            """SELECT line, 'same key as line ' || first, count(*) OVER () FROM (
                 SELECT {line} AS line, min({line}) OVER (PARTITION BY {key}) AS first FROM pg_temp.loaded) keyed
               WHERE line <> first ORDER BY 1 LIMIT {limit}"""
        ).format(line=sql.Identifier(LINE), key=names(dataset.key), limit=sql.Literal(PROBLEMS_SHOWN)),
    )
    _refuse(subject, doubled)


# -- into the hot table -----------------------------------------------------------------------------------------


def _instants(connection: Connection, dataset: Dataset) -> dict[datetime, int]:
    """Count the rows of each hour or day."""
    step = "hour" if dataset.unit.hours else "day"
    return dict(
        fetch(
            connection,
            sql.SQL(
                """SELECT date_trunc({step}, {ts}, 'UTC'), count(*) FROM pg_temp.loaded
                   WHERE {ts} >= '0001-01-02' AND {ts} < '9999-01-01' GROUP BY 1 ORDER BY 1"""
            ).format(step=sql.Literal(step), ts=sql.Identifier(dataset.time_column)),
        )
    )


def make_units(
    stores: Stores, dataset: Dataset, instants: Iterable[datetime], say: Callable[[str], None] = lambda _: None
) -> None:
    """Create the partitions that rows of these hours or days need."""
    install.create_units(stores, dataset, sorted({unit_of(instant, dataset.unit) for instant in instants}), say)


def late_rows(stores: Stores, connection: Connection, dataset: Dataset, instants: Mapping[datetime, int]) -> int:
    """Count the rows of units that have left the hot tier; none leaves it before the transaction ends."""
    # As a writer's lock, so that no unit is sealed between this look and the insert.
    tables.lock(connection, tables.hot_parent(dataset.name), "ROW EXCLUSIVE")
    gone = {record.unit.begin for record in stores.ledger.units(dataset.name, fingerprints=False)}
    gone |= {part.begin for part in tables.partitions(connection, tables.sealed_parent(dataset.name)) if part.begin}
    return sum(count for instant, count in instants.items() if unit_of(instant, dataset.unit)[0] in gone)


def _insert(
    connection: Connection, subject: str, dataset: Dataset, columns: list[str], on_conflict: str
) -> dict[str, int]:
    """Insert what is not there yet; return the counts of `Loaded`."""
    hot = identifier(tables.hot_parent(dataset.name))
    same_key = sql.SQL(" AND ").join(sql.SQL("h.{0} = l.{0}").format(sql.Identifier(name)) for name in dataset.key)
    others = [name for name in columns if name not in dataset.key]
    differs = sql.SQL(
        "ROW({}) IS DISTINCT FROM ROW({})" if others else "false AND ROW({}) IS DISTINCT FROM ROW({})"
    ).format(names(others or columns, "h"), names(others or columns, "l"))
    execute(
        connection,
        sql.SQL(
            """CREATE TEMP TABLE met ON COMMIT DROP AS SELECT l.{line} AS line, {differs} AS differs
               FROM pg_temp.loaded l JOIN {hot} h ON {same}"""
        ).format(line=sql.Identifier(LINE), differs=differs, hot=hot, same=same_key),
    )
    row = fetch_one(connection, "SELECT count(*), count(*) FILTER (WHERE differs) FROM pg_temp.met")
    assert row is not None
    met, different = row
    if different and on_conflict == "refuse":
        _refuse(
            subject,
            fetch(
                connection,
                """SELECT line, 'the hot tier has another row of this key (--on-conflict skip or replace)',
                          count(*) OVER () FROM pg_temp.met WHERE differs ORDER BY 1 LIMIT %s""",
                (PROBLEMS_SHOWN,),
            ),
        )
    replaced = 0
    if different and on_conflict == "replace":
        sets = sql.SQL(", ").join(sql.SQL("{0} = l.{0}").format(sql.Identifier(name)) for name in others)
        replaced = execute(
            connection,
            sql.SQL(
                """UPDATE {hot} h SET {sets} FROM pg_temp.loaded l JOIN pg_temp.met m ON m.line = l.{line} AND m.differs
                   WHERE {same}"""
            ).format(hot=hot, sets=sets, line=sql.Identifier(LINE), same=same_key),
        )
    inserted = execute(
        connection,
        sql.SQL(
            """INSERT INTO {hot} ({columns}) SELECT {columns} FROM pg_temp.loaded l
               WHERE NOT EXISTS (SELECT 1 FROM pg_temp.met m WHERE m.line = l.{line})"""
        ).format(hot=hot, columns=names(columns), line=sql.Identifier(LINE)),
    )
    return {
        "inserted": inserted,
        "unchanged": met - different,
        "skipped": different if on_conflict == "skip" else 0,
        "replaced": replaced,
    }
