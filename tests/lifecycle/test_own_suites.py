"""A suite of one's own decides which units move. One that cannot run stops its dataset before anything is sealed."""

from __future__ import annotations

import json
import re
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.lifecycle.few_datasets import open_bars
from tests.support.setups.document_dataset import open_documents
from tests.support.setups.table_dataset import POLICIES, days_ago
from tiering import errors
from tiering.context import lint_policies
from tiering.context.suite_files import SHIPPED_DIR
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.checkpoints import gx
from tiering.lifecycle.checkpoints.plan import COMPILED_TYPES
from tiering.lifecycle.checkpoints.trial import lint_suites
from tiering.lifecycle.integrity.validation_results import read_result
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition
from tiering.monitor.doctor import run_checks
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.stores.postgres.connection import execute

GUIDE = Path(__file__).parents[2] / "docs/reference/tables.md"


def expect(name, severity="critical", **kwargs):
    return {"type": f"expect_{name}", "kwargs": kwargs, "severity": severity}


def write(file, *expectations):
    file.write_text(json.dumps({"name": "own", "expectations": expectations}))


def policy_with(directory, shipped):
    """Write the shipped policy with `own.json` in place of one suite."""
    file = directory / "policies.yaml"
    file.write_text(POLICIES.read_text().replace(f"suite: {shipped}\n", "suite: own.json\n", 1))
    return file


@contextmanager
def bars_with_own_suite(settings, directory):
    file = policy_with(directory, "market_bars")
    with open_bars(settings, parse_policies(file.read_text(), str(file))) as world:
        world.insert_day(days_ago(900))
        world.insert_day(days_ago(0))
        yield world


def check(world, transition):
    (move_id,) = world.begin(transition)
    (done,) = lifecycle.run_moves(world.stores, [move_id], days_ago(0), "test", [MoveStep.SEAL, MoveStep.CHECK])
    return done.report


def read_validation(world, report):
    """Only the stored result has sample rows, because the report of a step reaches Prefect."""
    assert report.validation is None
    return read_result(world.stores.warm, report.subject.rpartition("/")[0]).validation


def test_suite_saved_by_great_expectations_quarantines_until_it_is_edited(fresh_settings, tmp_path, caplog):
    gx.ensure_gx_imported()
    from great_expectations import ExpectationSuite
    from great_expectations import expectations as gxe

    suite = ExpectationSuite(
        "own",
        [
            gxe.ExpectColumnValuesToBeBetween(column="volume", max_value=1800),
            gxe.ExpectColumnValuesToBeInSet(column="symbol", value_set=["S1", "S2"], severity="warning"),
            gxe.ExpectColumnValuesToNotBeInSet(column="volume", value_set=[0], mostly=0.95),
            gxe.ExpectColumnMedianToBeBetween(column="volume", min_value=1),
        ],
    )
    text = json.dumps(suite.to_json_dict(), indent=2)
    (tmp_path / "own.json").write_text(text, encoding="utf-8-sig", newline="\r\n")
    with bars_with_own_suite(fresh_settings, tmp_path) as world:
        report = check(world, Transition.HOT_TO_WARM)
        assert report.problem == "expect_column_values_to_be_between(volume): 3 violations (max_value=1800.0)"
        assert report.warnings == ('expect_column_values_to_be_in_set(symbol): 20 violations (value_set=["S1", "S2"])',)
        between, _, mostly, median = read_validation(world, report)["results"][-4:]
        assert between["result"]["partial_unexpected_list"] == [1900] * 3
        assert {row["symbol"] for row in between["result"]["partial_unexpected_index_list"]} == {"S1", "S2", "S3"}
        assert (mostly["success"], mostly["result"]["unexpected_percent"]) == (True, 5)
        assert median["result"]["observed_value"] == 950

        (tmp_path / "own.json").write_text(text.replace("1800", "1900"))
        (stopped,) = world.stores.ledger.moves("market_bars", [State.QUARANTINED])
        lifecycle.release_unit(world.stores, stopped.unit, "test")
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            assert [one.state for one in world.run(transition)] == [State.COMMITTED]
        assert caplog.text.count("be_in_set(symbol): 20 violations") == 2


BROKEN = [
    (None, "No such file", True),
    ('{"expectations": [}', "not JSON in line 1, column 19", True),
    (" " * 2_000_000, "larger than 1 MiB", True),
    (expect("column_values_to_be_betwen", column="open"), "did you mean expect_column_values_to_be_between", True),
    (expect("column_values_to_be_between", column="open", minimum=1), "minimum: extra fields", True),
    (expect("column_values_to_be_between", column="open", min_value=2, max_value=1), "is greater than max_value", True),
    (expect("column_values_to_not_be_null", column="open", mostly=2), "mostly", True),
    (expect("column_values_to_not_be_null", column="opne"), r"no column 'opne' \(did you mean 'open'", False),
    (expect("column_values_to_match_regex", column="symbol", regex="(?P<x>S)"), "PostgreSQL rejects", False),
    (expect("column_values_to_be_between", column="symbol", min_value=1), r"between\(symbol\)", False),
    ({"type": "unexpected_rows_expectation", "kwargs": {"unexpected_rows_query": "SELECT x FROM {batch}"}}, "x", False),
]


@pytest.mark.slow
def test_suite_that_cannot_run_is_reported_and_seals_nothing(fresh_settings, tmp_path):
    file = tmp_path / "own.json"
    with bars_with_own_suite(fresh_settings, tmp_path) as world:
        for content, message, is_linted in BROKEN:
            if content:
                file.write_text(content) if isinstance(content, str) else write(file, content)
            with pytest.raises(errors.PolicyError, match=f"own.json: .*{message}"):
                world.run(Transition.HOT_TO_WARM)
            assert [move.state for move in world.stores.ledger.moves("market_bars", list(State))] == [State.PLANNED]
            findings = lint_policies(tmp_path / "policies.yaml", lint_suites)
            assert [bool(re.search(message, one.text)) for one in findings] == [True] * is_linted
        file.write_text("{")
        assert query(world.stores, "SELECT count(*) FROM market_bars").column(0).to_pylist() == [120]
        write(file)
        assert [one.state for one in world.run(Transition.HOT_TO_WARM)] == [State.COMMITTED]


@pytest.mark.slow
def test_doctor_reports_a_missing_column(fresh_settings, tmp_path):
    write(tmp_path / "own.json", expect("column_to_exist", column="vwap"))
    with bars_with_own_suite(fresh_settings, tmp_path) as world:
        settings = fresh_settings.model_copy(update={"policies": tmp_path / "policies.yaml"})
        (remark,) = [one for one in run_checks(settings, world.stores.policies) if one.topic == "suite"]
    assert (remark.server, remark.verdict) == ("hot.market_bars", "problem")
    assert "there is no column 'vwap'" in remark.text


@pytest.mark.slow
def test_statistics_apply_to_a_unit_but_not_to_its_late_rows(fresh_settings, tmp_path):
    write(tmp_path / "own.json", expect("table_row_count_to_be_between", min_value=60, max_value=60))
    with bars_with_own_suite(fresh_settings, tmp_path) as world:
        assert [one.state for one in world.run(Transition.HOT_TO_WARM)] == [State.COMMITTED]
        world.insert_day(days_ago(900), 1, 1, "late")
        assert [one.state for one in world.run(Transition.MERGE)] == [State.COMMITTED]
        assert check(world, Transition.WARM_TO_COLD).problem.startswith("expect_table_row_count_to_be_between: 61 (")


@pytest.mark.slow
def test_sum_that_overflows_fails_only_its_expectation(fresh_settings, tmp_path):
    sums = (expect("column_sum_to_be_between", column=name, min_value=0) for name in ("huge", "volume"))
    write(tmp_path / "own.json", *sums)
    with bars_with_own_suite(fresh_settings, tmp_path) as world:
        with world.stores.hot.transaction("alter", "bars") as connection:
            execute(connection, "ALTER TABLE hot.market_bars ADD COLUMN huge float8 DEFAULT 1e308")
        install.install_dataset(world.stores, world.dataset)
        report = check(world, Transition.HOT_TO_WARM)
        validation = read_validation(world, report)
    (failure,) = report.failures
    assert failure.expectation == "expect_column_sum_to_be_between(huge)"
    assert ("overflow" in str(validation), failure.observed) == (True, "see its validation result")


@pytest.mark.parametrize(
    ("expectation", "message"),
    [
        (expect("column_values_to_not_be_null", column="content"), "there is no declared field 'content'"),
        (expect("column_values_to_match_regex", column="title", regex="("), "match_regex(title): "),
        (expect("column_values_to_be_between", column="title", min_value=1), "of the same type"),
    ],
)
def test_lint_knows_the_fields_of_documents(tmp_path, expectation, message):
    write(tmp_path / "own.json", expectation)
    (finding,) = lint_policies(policy_with(tmp_path, "news"), lint_suites)
    assert (finding.key, finding.severity) == ("datasets.news.suite", "problem")
    assert message in finding.text


def test_lint_reports_a_field_that_a_shipped_suite_needs(tmp_path):
    file = tmp_path / "policies.yaml"
    file.write_text(POLICIES.read_text().replace("suite: news\n", "suite: trading_signals\n"))
    texts = [one.text for one in lint_policies(file, lint_suites)]
    assert any("trading_signals.json: there is no declared field 'strength'" in text for text in texts)


@pytest.mark.slow
def test_documents_get_compiled_and_other_expectations_with_samples(fresh_settings, tmp_path):
    write(
        tmp_path / "own.json",
        expect("column_values_to_not_match_like_pattern", column="title", like_pattern="第1_号%"),
        expect("column_values_to_match_regex", "warning", column="title", regex="^第[0-8]"),
        expect("column_values_to_be_unique", column="title"),
        expect("column_max_to_be_between", column="sentiment_score", max_value=1),
    )
    with open_documents(fresh_settings, suite="own.json", suite_file=str(tmp_path / "own.json")) as world:
        world.insert(world.news(days_ago(20), 12))
        report = check(world, Transition.HOT_TO_WARM)
        validation = read_validation(world, report)
    (failure,) = report.failures
    assert (failure.observed, failure.samples) == ("2 violations", ())
    titles = validation["results"][-4]["result"]["partial_unexpected_list"]
    assert sorted(re.search("第(..)号", title)[1] for title in titles) == ["10", "11"]
    assert report.warnings[0].startswith("expect_column_values_to_match_regex(title): 1 violation")
    assert "_raw" not in json.dumps(validation)


def test_great_expectations_loads_the_shipped_suites_and_the_example():
    gx.ensure_gx_imported()
    from great_expectations import ExpectationSuite
    from great_expectations.core.expectation_suite import ExpectationSuiteSchema

    example = re.search(r"```json\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    for text in (example, *(file.read_text() for file in SHIPPED_DIR.iterdir())):
        document = json.loads(text)
        suite = ExpectationSuite(**ExpectationSuiteSchema().load(document))
        assert len(suite.expectations) == len(document["expectations"])


def test_guide_lists_the_compiled_expectations():
    section = GUIDE.read_text().split("\n### Compiled expectations\n")[1].split("\n#")[0]
    table = "".join(line for line in section.splitlines() if line.startswith("|"))
    assert set(re.findall(r"`(expect_\w+)`", table)) == set(COMPILED_TYPES)
