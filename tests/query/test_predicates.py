"""Random predicates match the same rows in the source before a move, and in every reader afterwards.

Each dataset gets 200 predicates over edge-case rows, in three-valued logic. The oracle is PostgreSQL before each move
or, for documents, a Python reference on their declared types. It is compared with `query` over hot, warm, compressed,
cold, merged and late rows, and with DuckDB's `iceberg_scan` and pyiceberg on the lake.

The contract: a value that its typed column cannot hold (numeric NaN, infinite dates, a document field of another type)
is NULL in the column and text in `_exact` (docs/decisions/0009). Predicates see the NULL, and can match `_exact`.
A floating-point NaN equals itself and is greater than every number, as in PostgreSQL and DuckDB; pyiceberg follows
IEEE 754 and keeps NULL in NOT IN, so its translation makes both explicit. Text is ordered by code point, regardless of
the source's collation. Untyped columns (jsonb, inet) are compared as `::text`, in which a host ends in /32.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow as pa
import pytest

from tests.query.predicate_rows import EXACT_TEXTS, literals
from tests.query.predicate_worlds import Expected, Source, Verdicts, choose_places, move, open_source, spread
from tests.query.predicates import Predicate, canonical, draw, lake_sql, truth_of
from tests.query.predicates_iceberg import NotExpressible, translate
from tests.support.iceberg_reader import read_iceberg_rows
from tests.support.seeds import choose_seed
from tests.support.setups.lake_table import outside_catalog
from tests.support.setups.table_dataset import NOW
from tiering.lifecycle import install
from tiering.model import EXACT_COLUMN, Form, Kind, Transition
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute

COUNT = 200
ALONE = {"market_bars": 24, "news": 24}
ALONE_ELSE = 6
"""How many predicates run as the WHERE of their own query, which tests pushdown but reads the stores each time."""

PRUNED = {"market_bars": 200, "news": 200}
PRUNED_ELSE = 40
"""How many predicates DuckDB uses for pruning the lake. The others are evaluated on every row."""

DATASETS = (
    ("market_bars", "two"),
    ("technical_indicators", "one"),
    ("financial_statements", "two"),
    ("user_activity", "one"),
    ("audit_log", "one"),
    ("news", "two"),
    ("social_sentiment", "two"),
    ("analysis_sessions", "one"),
    ("trading_signals", "two"),
)
"""The other shipped collections have no unit and no type of field that these lack."""


@pytest.mark.parametrize(
    ("name", "databases"),
    [pytest.param(*one, marks=() if one[0] == "technical_indicators" else pytest.mark.slow) for one in DATASETS],
)
def test_predicates_find_the_same_rows_before_and_after_the_move(
    name: str, databases: str, request: pytest.FixtureRequest
) -> None:
    settings = request.getfixturevalue("fresh_settings" if databases == "one" else "fresh_two_database_settings")
    seed = choose_seed()
    dice = random.Random(seed)
    with open_source(settings, name, dice) as source:
        predicates = draw_all(source, dice)
        expected = spread(source, predicates, dice)
        by_query(source, predicates, expected)
        by_duckdb(source, predicates, expected)
        by_pyiceberg(source, settings, predicates, expected)


def draw_all(source: Source, dice: random.Random) -> list[Predicate]:
    """Draw the predicates, their times near the edges of this dataset's units."""
    units = [unit for units in vars(choose_places(source.dataset, random.Random(1))).values() for unit in units]
    times = [at for unit in units for at in (unit.begin, unit.end)]
    if source.dataset.form is Form.DOCUMENTS:
        exact = {field.name: EXACT_TEXTS for field in source.dataset.fields}
    else:
        special = {Kind.DECIMAL: ("NaN",), Kind.DATE: ("infinity", "-infinity")}
        exact = {c.name: special[c.kind] for c in source.columns if c.kind in special}
    narrowing = [c.name for c in source.columns if c.name in source.dataset.key and c.kind is not Kind.DATE]
    return [draw(dice, source.columns, literals(times), exact, narrowing) for _ in range(COUNT)]


def by_query(source: Source, predicates: Sequence[Predicate], expected: Expected) -> None:
    """Check `query`: all predicates as columns of one result, and some as a WHERE clause."""
    name = source.dataset.name
    label = f'CAST("{source.label}" AS text)'
    untyped = [column.name for column in source.columns if column.kind is Kind.EXACT_TEXT]
    expressions = ", ".join(f"{lake_sql(one, untyped)} AS p{number}" for number, one in enumerate(predicates))
    # A statement that meets a value that its column cannot hold must test `_exact`.
    verdicts = query(source.stores, f"SELECT {label}, {expressions}, {EXACT_COLUMN} IS NULL AS fits FROM {name}")
    compare("query", predicates, rows_of(verdicts.drop_columns("fits")), expected.whole)
    whole = query(source.stores, f"SELECT {label} AS name, *, {EXACT_COLUMN} AS exact FROM {name}")
    alone = query(source.stores, f"SELECT {label} AS name, {EXACT_COLUMN} AS exact FROM {name}")
    assert sorted(rows_of(alone), key=str) == sorted(rows_of(whole.select(["name", "exact"])), key=str)
    for number, predicate in enumerate(predicates[: ALONE.get(name, ALONE_ELSE)]):
        statement = f"SELECT {label} AS name, {EXACT_COLUMN} IS NULL FROM {name} WHERE {lake_sql(predicate, untyped)}"
        compare_names(
            "query WHERE", predicate, query(source.stores, statement)["name"].to_pylist(), expected.whole, number
        )


def by_duckdb(source: Source, predicates: Sequence[Predicate], expected: Expected) -> None:
    """Check DuckDB as an external reader of the lake: once without pruning, and once with a scan per predicate."""
    scan = f"iceberg_scan('{source.stores.lake.metadata_location(source.dataset.name)}')"
    label = f'CAST("{source.label}" AS text)'
    expressions = ", ".join(map(lake_sql, predicates))
    pruned = predicates[: PRUNED.get(source.dataset.name, PRUNED_ELSE)]
    each = (
        f"SELECT {number} AS number, {label} AS name FROM {scan} WHERE {lake_sql(predicate)}"
        for number, predicate in enumerate(pruned)
    )
    found = read_iceberg_rows(source.stores.objects, f"SELECT {label}, {expressions} FROM {scan}")
    compare("DuckDB", predicates, found, expected.lake)
    answers: dict[int, list[str]] = {}
    for number, name in read_iceberg_rows(source.stores.objects, " UNION ALL ".join(each)):
        answers.setdefault(number, []).append(name)
    for number, predicate in enumerate(pruned):
        compare_names("DuckDB WHERE", predicate, answers.get(number, []), expected.lake, number)


def by_pyiceberg(source: Source, settings: Settings, predicates: Sequence[Predicate], expected: Expected) -> None:
    """Check pyiceberg: a full scan evaluated in Python, and row filters for the predicates that it can express."""
    table = outside_catalog(settings).load_table(("lake", source.dataset.name))
    columns = {column.name: column for column in source.columns}
    whole = table.scan().to_arrow()
    rows = arrow_rows(source, whole)
    evaluated = [(str(row[source.label]), *(truth_of(p, row) for p in predicates)) for row in rows]
    compare("pyiceberg", predicates, evaluated, expected.lake)
    translated = 0
    for number, predicate in enumerate(predicates):
        try:
            row_filter = translate(predicate, columns)
        except NotExpressible:
            continue
        translated += 1
        if translated <= ALONE.get(source.dataset.name, ALONE_ELSE):
            found = table.scan(row_filter=row_filter, selected_fields=(source.label,)).to_arrow()
            names = [str(row[source.label]) for row in arrow_rows(source, found)]
            compare_names("pyiceberg row_filter", predicate, names, expected.lake, number)
    assert translated >= COUNT / 3, "most predicates should be expressible"


def arrow_rows(source: Source, table: pa.Table) -> list[dict[str, Any]]:
    """Convert an Arrow table to canonical values. Dates and timestamps become numbers, to allow years after 9999."""
    kinds = {column.name: column.kind for column in source.columns} | {EXACT_COLUMN: Kind.TEXT}
    kept = [name for name in table.column_names if name in kinds]
    as_number = {Kind.TIMESTAMPTZ: pa.int64(), Kind.DATE: pa.int32()}
    columns = [table[name].cast(as_number[kinds[name]]) if kinds[name] in as_number else table[name] for name in kept]
    return [
        {name: canonical(kinds[name], value) for name, value in row.items()}
        for row in pa.Table.from_arrays(columns, kept).to_pylist()
    ]


# -- comparing ----------------------------------------------------------------------------------------------------


def rows_of(table: pa.Table) -> list[tuple[Any, ...]]:
    return list(zip(*(column.to_pylist() for column in table.columns), strict=True))


def compare(who: str, predicates: Sequence[Predicate], rows: Iterable[tuple[Any, ...]], expected: Verdicts) -> None:
    """Assert that each row occurs once with the expected result of every predicate, distinguishing NULL from false."""
    rows = list(rows)
    found = {row[0]: tuple(row[1:]) for row in rows}
    assert len(rows) == len(found), f"{who}: a row twice"
    assert found.keys() == expected.keys(), f"{who}: other rows"
    wrong = [
        f"{name}: {truth}, at the source {at_source}: {lake_sql(predicate)}"
        for name, truths in found.items()
        for predicate, truth, at_source in zip(predicates, truths, expected[name], strict=True)
        if truth is not at_source
    ]
    assert not wrong, f"{who}: {len(wrong)} differences\n" + "\n".join(wrong[:20])


def compare_names(who: str, predicate: Predicate, names: Sequence[str], expected: Verdicts, number: int) -> None:
    """Assert that exactly the rows that satisfy a predicate were returned."""
    wanted = sorted(name for name, truths in expected.items() if truths[number] is True)
    assert sorted(names) == wanted, f"{who}: {lake_sql(predicate)}"


@pytest.mark.slow
def test_a_late_row_wins_where_only_exact_holds_its_key(fresh_settings: Settings) -> None:
    """The keys infinity and -infinity are both NULL in the typed column, but each keeps its own newest row."""
    periods = ("infinity", "-infinity", "2014-12-31")

    with open_source(fresh_settings, "financial_statements", random.Random(1)) as source:

        def put(period: str, currency: str) -> None:
            with source.stores.hot.transaction("insert", "a statement") as connection:
                execute(
                    connection,
                    """INSERT INTO hot.financial_statements (symbol, report_period, report_type, ts, source, currency)
                       VALUES ('S1', %s, 'annual', '2015-03-01T00:00Z', 'r1', %s)""",
                    (period, currency),
                )
            install.prepare_units(source.stores, source.dataset, NOW)

        for period in periods:
            put(period, f"first {period}")
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            move(source, transition)
            put("infinity", f"after {transition}")
            found = query(source.stores, "SELECT currency FROM financial_statements WHERE ts < '2016-01-01'")
            expected = [f"after {transition}", "first -infinity", "first 2014-12-31"]
            assert sorted(found["currency"].to_pylist()) == expected
            move(source, Transition.MERGE)
            found = query(source.stores, "SELECT currency FROM financial_statements WHERE ts < '2016-01-01'")
            assert sorted(found["currency"].to_pylist()) == expected, "merged"
