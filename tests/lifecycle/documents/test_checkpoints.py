"""Numeric rules give the same result in SQL and in Arrow, and invalid documents are quarantined."""

from __future__ import annotations

import math

import psycopg2
import pyarrow as pa
import pytest
from psycopg2 import sql

from tests.support.builders import dataset, unit
from tests.support.pieces import split_in_session
from tests.support.setups.document_dataset import open_documents
from tests.support.setups.table_dataset import days_ago
from tiering.context.suite_files import load_suite
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.checkpoints import run_checkpoint
from tiering.lifecycle.checkpoints.in_arrow import unexpected_rows
from tiering.lifecycle.checkpoints.plan import compile_expectation
from tiering.model import Column, Kind, State, Transition
from tiering.settings import Settings

VALUES = (-math.inf, -1.5, -1.0, -0.5, -0.0, 0.0, 0.5, 1.0, 1.0000001, math.inf, math.nan, None)
BROKEN = {
    ("trading_signals", "strength"): {-math.inf, -1.5, -1.0, -0.5, 1.0000001, math.inf, "nan"},
    ("news", "sentiment_score"): {-math.inf, -1.5, 1.0000001, math.inf, "nan"},
    ("financial_statements", "revenue"): {-math.inf, math.inf, "nan"},
    ("analysis_results", "target_price"): {-math.inf, -1.5, -1.0, -0.5, -0.0, 0.0, math.inf, "nan"},
    ("social_posts", "likes"): {-math.inf, -1.5, -1.0, -0.5, math.inf, "nan"},
}


@pytest.mark.parametrize(("suite", "name"), BROKEN)
def test_sql_and_arrow_evaluate_shipped_numeric_rules_alike(settings: Settings, suite: str, name: str) -> None:
    of = dataset(suite=suite)
    column = Column(name, "double precision", Kind.FLOAT8)
    (expectation,) = [one for one in load_suite(of).expectations if one.columns == (name,)]
    check = compile_expectation(expectation, {name: column})
    assert check
    expected = [("nan" if value and math.isnan(value) else value) in BROKEN[suite, name] for value in VALUES]
    assert [unexpected_rows(check, [pa.array([value], pa.float64())]) is not None for value in VALUES] == expected
    with psycopg2.connect(settings.warm_pg_url.get_secret_value()) as connection:
        found = []
        for value in VALUES:
            rows = sql.SQL("(SELECT {}::float8 AS {}) one").format(sql.Literal(value), sql.Identifier(name))
            report = run_checkpoint(
                split_in_session(connection, rows), of, unit("2024-01-05"), [column], None, True, "sealed"
            )
            assert report.validation
            results = report.validation["results"]
            (result,) = [one for one in results if one["expectation_config"]["kwargs"].get("column") == name]
            found.append(not result["success"])
    connection.close()
    assert found == expected


def test_score_out_of_range_quarantines_only_its_unit(fresh_settings: Settings) -> None:
    with open_documents(fresh_settings) as world:
        for days in (20, 21):
            world.insert(world.news(days_ago(days), 12, seed=days))
        bad = world.hot.find_one({"publish_time": {"$gte": days_ago(20), "$lt": days_ago(19)}})
        assert bad
        world.hot.update_one({"_id": bad["_id"]}, {"$set": {"sentiment_score": 7.5}})
        receipts = world.run(Transition.HOT_TO_WARM)
        assert {(r.unit.begin, r.state) for r in receipts} == {
            (days_ago(20), State.QUARANTINED),
            (days_ago(21), State.COMMITTED),
        }
        (stopped,) = [r for r in receipts if r.state is State.QUARANTINED]
        assert stopped.problem.startswith("sentiment_in_range: 1 violation")
        lifecycle.release_unit(world.stores, stopped.unit, "test", "another scale")
        assert [r.state for r in world.run(Transition.HOT_TO_WARM)] == [State.COMMITTED]
        # Text in a numeric field is type drift: it is counted but never stops a move.
        assert world.left(world.hot) == 0
