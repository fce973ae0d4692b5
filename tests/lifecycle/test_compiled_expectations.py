"""Compiled expectations give the results that Great Expectations gives on PostgreSQL, both in SQL and in Arrow."""

from __future__ import annotations

import json
import math
import random
from contextlib import closing
from dataclasses import replace

import psycopg2
import pytest
from psycopg2 import sql
from psycopg2.extras import execute_values

from tests.lifecycle.random_units import COLUMNS, draw_rows, draw_suite
from tests.support.builders import dataset, unit
from tests.support.pieces import shorten_pieces, split_in_session
from tests.support.seeds import choose_seed
from tiering.context.suite_files import load_suite
from tiering.lifecycle.checkpoints import gx, run_checkpoint
from tiering.lifecycle.checkpoints.in_arrow import ArrowValidator, can_evaluate
from tiering.lifecycle.checkpoints.plan import COMPILED_TYPES, CheckOperation, plan_checks
from tiering.lifecycle.plan.columns import plan_columns
from tiering.model import EXACT_COLUMN
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.hash_buckets import PIECES_PER_BUCKET
from tiering.stores.postgres.pieces import split_relation

FRIDAY = unit("2024-01-05")
TABLE = sql.Identifier("public", "drawn")
COUNTS = ("element_count", "unexpected_count", "missing_count")
ROUNDED = ("unexpected_percent", "missing_percent", "unexpected_percent_total", "observed_value")


@pytest.fixture
def connection(fresh_settings):
    with closing(psycopg2.connect(fresh_settings.hot_pg_url.get_secret_value(), options="-c TimeZone=UTC")) as opened:
        declared = ", ".join(f'"{name}" {kind}' for name, (kind, _, _) in COLUMNS.items())
        with opened, opened.cursor() as cursor:
            cursor.execute(f"CREATE TABLE public.drawn (id integer NOT NULL, {declared})")
        yield opened


@pytest.fixture
def oracle(fresh_settings, connection):
    """Validate the table with Great Expectations alone, and return a result for each expectation."""
    gx.ensure_gx_imported()
    from great_expectations import ExpectationSuite
    from great_expectations.expectations.expectation_configuration import ExpectationConfiguration

    url = "postgresql+psycopg2://" + fresh_settings.hot_pg_url.get_secret_value().partition("://")[2]
    kwargs = {"connect_args": {"options": "-c TimeZone=UTC"}}
    source = gx.new_context().data_sources.add_postgres("oracle", connection_string=url, kwargs=kwargs)
    batch = source.add_table_asset("drawn", table_name="drawn").add_batch_definition_whole_table("all").get_batch()

    def validate(configs):
        numbered = [ExpectationConfiguration(one["type"], one["kwargs"], {"at": at}) for at, one in enumerate(configs)]
        found = batch.validate(ExpectationSuite("oracle", numbered), result_format="BASIC").results
        return sorted(found, key=lambda one: one.expectation_config.meta["at"])

    yield validate
    source.get_engine().dispose()


def in_arrow(connection, checks):
    """Return the results of the checks that Arrow can evaluate, by their position in the suite."""
    batches = list(pgcopy.read_batches(connection, TABLE, checks.columns, rows_per_batch=7))
    # A value that only `_exact` holds sends a unit to SQL.
    exact = {name for rows in batches for text in rows[EXACT_COLUMN].to_pylist() for name in json.loads(text or "{}")}
    compiled = [
        check
        for check in checks.compiled
        if can_evaluate(check, checks.dataset.key)
        if check.operation is not CheckOperation.UNIQUE and not exact & set(check.expectation.columns)
    ]
    expectations = tuple(check.expectation for check in compiled)
    validator = ArrowValidator(replace(checks, compiled=tuple(compiled), expectations=expectations))
    for rows in batches:
        validator.add(rows)
    results = validator.report("sealed").validation["results"]
    return dict(zip(map(checks.expectations.index, expectations), results, strict=True))


def differences(ours, theirs):
    assert not theirs.exception_info.get("raised_exception", True), theirs.exception_info
    if ours["success"] != theirs.success:
        yield f"success: {ours['success']}, not {theirs.success}"
    for name in (*COUNTS, *ROUNDED):
        mine = ours["result"].get(name)
        wanted = theirs.result.get(name)
        if name == "unexpected_count" and ours["result"].get("element_count") == 0:
            wanted = wanted or 0  # the sum over no rows
        if name in ROUNDED and mine is not None and wanted is not None:
            mine = wanted if math.isclose(float(mine), float(wanted), rel_tol=1e-9, abs_tol=1e-9) else mine
        if mine != wanted:
            yield f"{name}: {mine}, not {wanted}"


def without_configs(validation):
    """Great Expectations adds defaults to an expectation when it loads one."""
    return validation | {"results": [one | {"expectation_config": None} for one in validation["results"]]}


def possible_outcomes():
    for name, (operation, _) in COMPILED_TYPES.items():
        for success in (True, False):
            yield "SQL", name, success
            if operation not in (CheckOperation.UNIQUE, CheckOperation.REGEX):
                yield "Arrow", name, success


@pytest.mark.slow
def test_random_units_get_the_results_of_great_expectations(connection, oracle, tmp_path):
    """After ten whole suites, only the types that have not yet both passed and failed on each path are drawn."""
    from great_expectations.core.expectation_validation_result import ExpectationSuiteValidationResultSchema

    dice = random.Random(choose_seed())
    file = tmp_path / "suite.json"
    unseen = set(possible_outcomes())
    wrong = []
    of = dataset(name="drawn", key=("id", "ts"), suite=file.name, suite_file=str(file))
    columns = plan_columns(partitions.described_columns(connection, "public.drawn"))
    for number in range(500):
        suite = draw_suite(dice)
        if number >= 10:
            unseen_types = {name for _, name, _ in unseen}
            suite = [config for config in suite if config["type"] in unseen_types]
        if not suite:
            break
        file.write_text(json.dumps({"name": "drawn", "expectations": suite}))
        with connection, connection.cursor() as cursor:
            cursor.execute("DELETE FROM public.drawn")
            execute_values(cursor, "INSERT INTO public.drawn VALUES %s", draw_rows(dice))
        checks = plan_checks(of, load_suite(of), FRIDAY, columns, None)
        assert [one.to_json() for one in checks.in_gx] == [], "it would be compared with itself"
        report = run_checkpoint(split_in_session(connection, TABLE), of, FRIDAY, columns, None, False, "sealed")
        loaded = ExpectationSuiteValidationResultSchema().load(
            json.loads(json.dumps(report.validation, allow_nan=False))
        )
        assert without_configs(loaded.to_json_dict()) == without_configs(report.validation)
        configs = [*(one.to_json() for one in checks.expectations[: -len(suite)]), *suite]
        wanted = oracle(configs)
        found = {"SQL": dict(enumerate(report.validation["results"])), "Arrow": in_arrow(connection, checks)}
        for path, results in found.items():
            for at, result in results.items():
                unseen.discard((path, configs[at]["type"], result["success"]))
                wrong += [f"unit {number}, {path}, {configs[at]}: {text}" for text in differences(result, wanted[at])]
        failed = [config for config, one in zip(configs, wanted, strict=True) if not one.success]
        assert wrong or report.passed == all(config["severity"] != "critical" for config in failed)
    assert not wrong, "\n".join(wrong[:30])
    assert not unseen


@pytest.mark.slow
def test_a_real_is_compared_with_a_set_as_great_expectations_does(connection, oracle, tmp_path):
    suite = [
        {"type": f"expect_column_values_to_{verb}_in_set", "kwargs": {"column": "single", "value_set": values}}
        for verb in ("be", "not_be")
        for values in ([-0.01], [-0.01, None], [-0.01, 5])
    ]
    (file := tmp_path / "suite.json").write_text(json.dumps({"name": "drawn", "expectations": suite}))
    drawn = dataset(name="drawn", key=("id", "ts"), suite=file.name, suite_file=str(file))
    with connection, connection.cursor() as cursor:
        cursor.execute("INSERT INTO public.drawn (id, ts, single) VALUES (1, %s, -0.01)", (FRIDAY.begin,))
    columns = plan_columns(partitions.described_columns(connection, "public.drawn"))
    results = run_checkpoint(
        split_in_session(connection, TABLE), drawn, FRIDAY, columns, None, False, "sealed"
    ).validation["results"]
    assert [result["success"] for result in results[-len(suite) :]] == [result.success for result in oracle(suite)]


def test_a_unit_in_pieces_gets_the_results_of_one_scan(fresh_settings, connection, tmp_path, caplog):
    dice = random.Random(choose_seed())
    file = tmp_path / "suite.json"
    drawn = dataset(name="drawn", key=("id", "ts"), suite=file.name, suite_file=str(file))
    columns = plan_columns(partitions.described_columns(connection, "public.drawn"))
    with closing(Postgres(fresh_settings.hot_pg_url, "test")) as database:
        shorten_pieces(database)
        for _ in range(2):
            file.write_text(json.dumps({"name": "drawn", "expectations": draw_suite(dice)}))
            rows = []
            while len(rows) < 120:
                rows += draw_rows(dice)
            with connection, connection.cursor() as cursor:
                cursor.execute("TRUNCATE drawn; ALTER TABLE drawn SET (fillfactor = 10, autovacuum_enabled = off)")
                execute_values(cursor, "INSERT INTO drawn VALUES %s", rows + rows[:60])
            split = split_relation(database, TABLE, "drawn")
            assert len(split.pieces) > PIECES_PER_BUCKET
            actual = run_checkpoint(split, drawn, FRIDAY, columns, None, False, "sealed")
            expected = run_checkpoint(split.whole(), drawn, FRIDAY, columns, None, False, "sealed")
            assert [len(failure.samples) for failure in actual.failures] == [
                len(failure.samples) for failure in expected.failures
            ]
            for result, wanted in zip(actual.validation["results"], expected.validation["results"], strict=True):
                for name in COUNTS:
                    assert result["result"].get(name) == wanted["result"].get(name), wanted
                observed = wanted["result"].get("observed_value")
                if isinstance(observed, float):  # a sum of `real` values is rounded differently in another order
                    observed = pytest.approx(observed, rel=1e-3, abs=1e-3)
                assert result["result"].get("observed_value") == observed, wanted
    assert "one long statement" not in caplog.text
