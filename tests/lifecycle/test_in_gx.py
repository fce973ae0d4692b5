"""Expectations that run in Great Expectations itself. Expected counts come from SQL or from one whole data frame."""

import json
import threading
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pandas
import psycopg2
import pyarrow as pa
import pytest
from psycopg2 import sql

from tiering import errors
from tiering.lifecycle.checkpoints import engines, gx, in_gx
from tiering.model import Form

KEY = ("sensor", "ts")
RELATION = sql.SQL("(SELECT * FROM public.gx_readings WHERE ts >= '2024-01-01 00:00:00+00'::timestamptz) AS unit")


def expect(name, **kwargs):
    return {"type": name if name.startswith("unexpected") else f"expect_{name}", "kwargs": kwargs, "meta": {"n": name}}


@pytest.fixture(scope="module")
def url(settings):
    url = settings.hot_pg_url.get_secret_value()
    with psycopg2.connect(url) as connection, connection.cursor() as cursor:
        cursor.execute("""
            CREATE TABLE public.gx_readings AS
            SELECT 's' || n % 3 AS sensor, timestamptz '2024-01-01Z' + n * interval '1 min' AS ts, n::numeric AS value,
                   n AS "Serial %", CASE WHEN n % 10 = 0 THEN '{' || repeat('x', 999) ELSE '{}' END AS note,
                   jsonb_build_object('unit', CASE WHEN n % 25 = 0 THEN jsonb '1' ELSE '"C"' END) AS body
            FROM generate_series(1, 100) n""")
    yield url
    with connection, connection.cursor() as cursor:
        cursor.execute("DROP TABLE public.gx_readings")
    connection.close()


@pytest.fixture
def connection(url):
    connection = psycopg2.connect(url, application_name="test_in_gx")
    yield connection
    connection.close()


@pytest.mark.slow
def test_a_table_is_validated_in_postgresql_and_in_pandas_in_the_order_of_its_suite(connection):
    condition = {"row_condition": 'col("sensor")=="s0"', "condition_parser": "great_expectations"}
    schema = {"properties": {"unit": {"type": "string"}}}
    suite = [
        expect("column_median_to_be_between", column="value", min_value=60),
        expect("column_values_to_be_json_parseable", column="note", result_format="COMPLETE"),
        expect("unexpected_rows_expectation", unexpected_rows_query="SELECT * FROM {batch} WHERE value > 90"),
        expect("column_values_to_be_between", column="Serial %", max_value=50, **condition),
        expect("column_values_to_match_json_schema", column="body", json_schema=schema, mostly=0.9),
        expect("column_values_to_be_increasing", column="value"),
        expect("column_median_to_be_between", column="value", min_value=60),
    ]
    results = in_gx.validate_relation(connection, RELATION, suite, KEY)
    assert [one["expectation_config"] for one in results] == suite
    assert [one["exception_info"]["exception_message"] for one in results] == [None] * 7
    assert [one["success"] for one in results] == [False, False, False, False, True, False, False]
    median, parseable, query, between, matching, increasing, _ = (one["result"] for one in results)
    assert (median["observed_value"], query["observed_value"], len(query["unexpected_rows"])) == (50.5, 10, 5)
    assert [one["unexpected_count"] for one in (parseable, between, matching, increasing)] == [10, 17, 4, 2]
    assert between["partial_unexpected_index_list"][0]["sensor"] == "s0"
    assert parseable["partial_unexpected_index_list"][0] == {"sensor": "s1", "ts": "2024-01-01 00:10:00+00:00"}
    assert len(json.dumps(parseable, allow_nan=False)) < 3000


@pytest.mark.slow
def test_an_expectation_that_raises_fails_and_a_query_cannot_write(connection):
    writes = "WITH gone AS (DELETE FROM public.gx_readings RETURNING 1) SELECT * FROM {batch}"
    suite = [
        expect("unexpected_rows_expectation", unexpected_rows_query=writes),
        expect("column_median_to_be_between", column="missing", min_value=0),
        expect("column_values_to_be_json_parseable", column="missing"),
    ]
    results = in_gx.validate_relation(connection, RELATION, suite, KEY)
    assert [(one["success"], one["exception_info"]["raised_exception"]) for one in results] == [(False, True)] * 3
    assert "missing" in results[1]["exception_info"]["exception_message"]
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM public.gx_readings")
        assert cursor.fetchone() == (100,)


@pytest.mark.slow
def test_a_lost_connection_is_retried_instead_of_failing_the_unit(connection, url):
    def terminate():
        with psycopg2.connect(url) as other, other.cursor() as cursor:
            ours = "application_name = 'test_in_gx' AND wait_event = 'PgSleep'"
            cursor.execute("SELECT pg_stat_clear_snapshot()")
            cursor.execute(f"SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE {ours}")
            found = cursor.fetchone()[0]
        other.close()
        return found

    def keep_terminating():
        while not done.wait(0.1):
            terminate()

    done = threading.Event()
    threading.Thread(target=keep_terminating).start()
    sleeping = "SELECT 1 FROM {batch} WHERE pg_sleep(600) IS NULL"
    try:
        with pytest.raises(errors.StoreUnavailable):
            in_gx.validate_relation(
                connection, RELATION, [expect("unexpected_rows_expectation", unexpected_rows_query=sleeping)], KEY
            )
    finally:
        done.set()


@pytest.mark.slow
def test_batches_give_the_result_of_one_data_frame():
    count = 2 * in_gx.BATCH_ROWS + 10
    begin = datetime(2024, 1, 1, tzinfo=UTC)
    rows = pa.table(
        {
            "sensor": pa.array([f"s{n % 7}" for n in range(count)]).dictionary_encode(),
            "ts": [begin + timedelta(seconds=n) for n in range(count)],
            "serial": [None if n % 11 == 0 else n % (count - 3) for n in range(count)],
            "price": pa.array([Decimal(n % 1000) / 4 for n in range(count)], pa.decimal64(10, 2)),
        }
    )
    suite = [
        expect("column_values_to_match_regex", column="sensor", regex="^s[0-5]$", mostly=0.85),
        expect("column_values_to_be_between", column="serial", max_value=count - 9),
        expect("column_values_to_not_be_null", column="serial", mostly=0.95),
        expect("column_values_to_be_unique", column="serial"),
        expect("column_values_to_be_between", column="price", max_value=249.5),
        expect("column_max_to_be_between", column="price", max_value=250),
    ]
    validator = in_gx.BatchValidator(suite, KEY)
    for batch in rows.to_batches(60_000):
        validator.add(batch)
    whole = pandas.DataFrame({name: pandas.Series(rows[name].to_pylist()) for name in ("sensor", "serial", "price")})
    expected = gx.run_gx_checkpoint(in_gx._define_frame, suite, {"result_format": "BASIC"}, {"dataframe": whole})
    assert [one["success"] for one in expected] == [True, False, False, False, False, True]
    for ours, theirs in zip(validator.results(), expected, strict=True):
        numbers = {name: value for name, value in theirs["result"].items() if not isinstance(value, list)}
        assert ours["success"] == theirs["success"]
        assert {name: ours["result"][name] for name in numbers} == pytest.approx(numbers)


def test_a_unit_without_rows_passes_row_wise_expectations():
    validator = in_gx.BatchValidator([expect("column_values_to_match_regex", column="a", regex="x")], KEY)
    assert [one["success"] for one in validator.results()] == [True]


@pytest.mark.parametrize(
    ("expectation", "form", "message"),
    [
        (
            expect("column_values_to_be_betwen", column="a"),
            Form.TABLE,
            "did you mean expect_column_values_to_be_between",
        ),
        (expect("column_values_to_be_between", column="a"), Form.TABLE, "min_value and max_value"),
        (expect("column_values_to_be_null", colum="a"), Form.TABLE, "column: field required"),
        (expect("column_values_to_be_null", column="a", mostly=2), Form.TABLE, "mostly"),
        (expect("column_mean_to_be_between", column="a", min_value={"$PARAMETER": "x"}), Form.TABLE, "Write the value"),
        (expect("column_values_to_match_like_pattern", column="a", like_pattern="%"), Form.DOCUMENTS, "needs SQL"),
        (expect("unexpected_rows_expectation", unexpected_rows_query="SELECT 1"), Form.TABLE, "lacks {batch}"),
        (expect("table_row_count_to_equal_other_table", other_table_name="a"), Form.TABLE, "no second data source"),
    ],
)
def test_an_expectation_that_cannot_run_is_named(expectation, form, message, capsys):
    [problem] = in_gx.find_problems([expect("column_to_exist", column="a"), expectation], has_sql=form is Form.TABLE)
    assert problem.startswith(expectation["type"])
    assert message in problem
    assert capsys.readouterr().out == ""


def test_the_lists_of_engines_agree_with_the_registry_of_great_expectations():
    gx.ensure_gx_imported()
    from great_expectations.expectations import registry

    engines_of = {}
    for name in registry.list_registered_expectation_implementations():
        metric = getattr(registry.get_expectation_impl(name), "map_metric", None)
        if metric and not name.endswith(("_of_type", "_type_list")):  # these two compare the column's type in SQL
            engines_of[name] = registry._registered_metrics[f"{metric}.condition"]["providers"].keys()
    assert {
        name for name, found in engines_of.items() if "SqlAlchemyExecutionEngine" not in found
    } == engines.PANDAS_ONLY
    without_pandas = {name for name, found in engines_of.items() if "PandasExecutionEngine" not in found}
    assert without_pandas | {"unexpected_rows_expectation"} == engines.SQL_ONLY
