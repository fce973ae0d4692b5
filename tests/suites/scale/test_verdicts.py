"""The targets of `make scale`, each on both sides of its limit, and what a run selects and refuses."""

from dataclasses import replace

import pytest

from tests.suites.scale import verdicts
from tests.suites.scale.__main__ import find_obstacle
from tests.suites.scale.operations import OPERATIONS, select_operations
from tests.suites.scale.verdicts import Figures, find_misses

TARGETS = {operation.name: operation.targets for operation in OPERATIONS}
GOOD = Figures(row_count=1_000_000, cpu_seconds=3, postgres_cpu_seconds=1, hot_rows={"events": 9000, "readings": 1000})


@pytest.mark.parametrize(
    ("operation", "figure", "within", "beyond", "words"),
    [
        ("late-row", "wal_mb", 4.9, 5, "5.0 MB of WAL"),
        ("delete", "wal_mb", 4.9, 5, "5.0 MB of WAL"),
        ("fsck", "peak_mb", 600, 601, "601 MB"),
        ("fsck", "backend_peak_mb", 600, 601, "a backend"),
        ("sweep", "transaction_seconds", 90, 91, "91 s"),
        ("untier-partition", "lag_seconds", 14.9, 15, "15.0 s behind"),
        ("erase", "rows_read", {"events": 9010, "readings": 1000}, {"readings": 1100}, "110.0% of readings"),
        ("idle-hour", "rows_read", {"events": 89, "tiering.unit": 9000}, {"events": 90}, "1.0% of events"),
        ("json-to-cold", "cpu_seconds", 4, 4.1, "from 4.00 to 5.10"),
        ("json-to-cold", "postgres_cpu_seconds", 2, 2.1, "from 4.00 to 5.10"),
        ("json-to-warm", "writer_errors", [], ["deadlock detected"], "deadlock"),
    ],
)
def test_a_target_is_missed_only_beyond_its_limit(operation, figure, within, beyond, words):
    assert not list(find_misses(replace(GOOD, **{figure: within}), TARGETS[operation], 4.0))
    [miss] = find_misses(replace(GOOD, **{figure: beyond}), TARGETS[operation], 4.0)
    assert words in miss


def test_a_bulk_write_may_write_wal_and_read_its_table():
    assert not list(find_misses(replace(GOOD, wal_mb=9000, rows_read={"events": 27_000}), TARGETS["untier-json"]))


def test_cpu_time_is_compared_with_the_next_smaller_size_that_ran_the_operation():
    results = [{"gb": size_gb, "operations": {"erase": {}}} for size_gb in (0.1, 2, 0.5, 20, 50)]
    results.append({"gb": 5, "operations": {"fsck": {}}})
    assert verdicts.find_smaller_result(results, 20, "erase")["gb"] == 2
    assert verdicts.find_smaller_result(results, 0.1, "erase") is None


def test_the_99th_percentile_ignores_one_value_in_a_hundred():
    assert verdicts.percentile_99(range(200, 0, -1)) == 198
    assert verdicts.percentile_99([7]) == 7


def test_the_table_has_each_figure_under_its_title():
    header, rule, row = (line.split("|") for line in verdicts.format_table({"erase": GOOD}).splitlines())
    assert len(rule) == len(header)
    assert dict(zip(header, row, strict=True))[" CPU µs per row "] == " 4.0 "


def test_a_selected_operation_runs_after_those_that_it_needs():
    names = [operation.name for operation in select_operations(["delete"])]
    assert names == ["partition-to-warm", "partition-to-cold", "delete"]


def test_the_backups_run_without_any_move():
    names = [operation.name for operation in select_operations(["backups"])]
    assert names == ["full-backup", "incremental-backup", "test-restore", "pitr"]


def test_a_directory_that_cannot_hold_the_database_is_refused(tmp_path):
    assert "not a directory" in find_obstacle(tmp_path / "missing", 1)
    assert find_obstacle(tmp_path, 1e9).endswith(("needs 2800000003", "not on a disk"))
