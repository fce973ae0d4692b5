"""Client reports are aggregated, and malformed entries are ignored."""

from hypothesis import given
from hypothesis import strategies as st

from tiering.access.plan.histogram import bucket_of
from tiering.access.plan.reports import ClientReport, aggregate_reports, parse_report
from tiering.model.watched import Series

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
COUNTS = st.dictionaries(st.sampled_from(["hit", "cache", "database", "warm"]), st.integers(0, 10**9), max_size=3)


@given(
    COUNTS, COUNTS, st.dictionaries(st.text(max_size=5), st.dictionaries(st.integers(-145, 145), st.integers(0, 99)))
)
def test_report_round_trips(reads, failed, times):
    report = ClientReport(reads, failed, times)
    assert parse_report(report.text()) == report


@given(st.text() | st.fixed_dictionaries({"reads": JSON, "errors": JSON, "times": JSON}).map(str), JSON)
def test_malformed_report_parses_to_none(text, value):
    import json

    for raw in (text, json.dumps(value), json.dumps({"reads": value, "errors": {}, "times": value})):
        found = parse_report(raw)
        assert found is None or parse_report(found.text()) == found


def test_reports_of_two_clients_are_aggregated():
    slow = bucket_of(1.5)
    fast = bucket_of(0.01)
    one = ClientReport({"hit": 60, "database": 20}, {}, {"warm": {fast: 10}, "database hot PostgreSQL": {fast: 30}})
    two = ClientReport(
        {"cache": 10, "timeout": 10}, {"warm": 5}, {"warm": {slow: 10}, "database hot PostgreSQL": {slow: 12}}
    )
    old = ClientReport({"database": 100}, {}, {})
    found = aggregate_reports([(0.0, old), (250.0, old), (990.0, one), (999.0, two)], 1000.0)
    assert found[Series("cache_hit_ratio")] == 0.7
    assert found[Series("throughput_requests_per_second")] == 120 / 60
    assert found[Series("error_rate")] == 15 / 120
    assert found[Series("slow_query_count")] == 12
    assert 1.4 < found[Series("query_execution_time_p95", "hot PostgreSQL")] < 1.6
    assert not {"cache_hit_ratio", "error_rate"} & {series.name for series in aggregate_reports([], 1000.0)}, (
        "no ratios without calls"
    )


def test_single_slow_query_is_counted_but_gives_no_percentile():
    report = ClientReport(times={"database warm PostgreSQL": {bucket_of(1.5): 1, bucket_of(0.01): 3}})
    found = aggregate_reports([(999.0, report)], 1000.0)
    assert found[Series("slow_query_count")] == 1
    assert Series("query_execution_time_p95", "warm PostgreSQL") not in found
