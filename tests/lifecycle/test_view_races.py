"""Whatever the form of a statement, a view gives every row or SQLSTATE 40001 while units move.

`VIEW_MOVES=300` makes the readers run through so many moves and returns.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest

from tests.support.seeds import choose_seed
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation
from tests.support.statement_forms import FORMS, RETRY, FormReaders, wrong_answers
from tiering.cli.lifecycle.transitions import shown_name

MOVES = int(os.environ.get("VIEW_MOVES", "12"))
LAYOUTS = ("rows", "partitions", "own")
COLUMNS = "(id int, at timestamptz, a int, b int, PRIMARY KEY (at, id))"
FIRST_DAY = ("--from", "2025-01-01T00:00Z", "--to", "2025-01-02T00:00Z")
slow = pytest.mark.slow


@pytest.fixture
def open_site(fresh_settings, tmp_path):
    """Return a function that installs `hot_table`, with 20 rows in each old day and one recent row."""

    def install(layout, cold_rows, days=1):
        site = Installation.configured(service.configure(without_mongo(fresh_settings)), tmp_path)
        table = site.hot_table = "hot.t" if layout == "own" else "public.t"
        keys = f"cold_rows: {cold_rows}" if layout == "own" else f"cold_rows: {cold_rows}, table: {table}"
        (tmp_path / "deployments" / "policies.yaml").write_text(
            "app: {hot_to_warm: 1mo, compression: 2mo, warm_to_cold: 6mo, retention: 100y}\n"
            f"datasets: {{t: {{class: app, time_column: at, key: [at, id], unit: 1d, {keys}}}}}"
        )
        partitioning = "" if layout == "rows" else "PARTITION BY RANGE (at)"
        site.sql(f"CREATE SCHEMA hot; CREATE TABLE twin {COLUMNS}; CREATE TABLE {table} {COLUMNS} {partitioning}")
        for day in range(1, days + 1) if layout == "partitions" else ():
            site.sql(f"CREATE TABLE t{day} PARTITION OF t FOR VALUES FROM ('2025-01-{day}Z') TO ('2025-01-{day + 1}Z')")
        site.ok("install", "--at", NOW)
        site.sql(f"""INSERT INTO twin SELECT n, timestamptz '2025-01-01Z' + n % {days} * interval '24 h', n, -n
                     FROM generate_series(1, 20 * {days}) n UNION ALL VALUES (0, timestamptz '{NOW}', 1, 2);
                     INSERT INTO {table} TABLE twin""")
        service.start(site)
        return site

    with closing(SiteLakeService()) as service:
        yield install


def open_readers(site, view, forms=FORMS):
    return closing(FormReaders(site.setting("hot_pg_url"), view, forms))


def move(transition):
    return "run", shown_name(transition), "--dataset", "t", "--at", NOW


@pytest.mark.parametrize(
    ("layout", "cold_rows", "view", "transition"),
    [
        ("partitions", "omit", "live.t", "hot-to-warm"),
        pytest.param("rows", "read", "history.t", "warm-to-cold", marks=slow),
    ],
)
def test_a_statement_that_waited_for_a_change_is_complete_or_fails(open_site, layout, cold_rows, view, transition):
    site = open_site(layout, cold_rows)
    late_row = "VALUES (99, '2025-01-01Z', 0, 0)"
    steps = [
        (move("hot-to-warm"), ""),
        (move(transition), f"INSERT INTO t {late_row}; INSERT INTO twin {late_row}"),
        (move("merge"), ""),
        (("delete", "t", "--where", "id = 3"), "DELETE FROM twin WHERE id = 3"),
        (("untier", "t"), ""),
    ]
    with open_readers(site, view) as readers:
        for command, statement in steps:
            before = readers.digest("twin")
            with readers.waiting() as answers:
                site.ok(*command)
                site.sql(statement or "SELECT")
            assert not wrong_answers(answers, before, readers.digest("twin")), (command, before)
            assert answers["select"] == readers.digest("twin")
        assert set(readers.read().values()) == {readers.digest("twin")}


@slow
def test_a_snapshot_does_not_miss_a_rehydration_or_a_migration(open_site):
    site = open_site("rows", "error")
    site.move("t", "hot-to-warm", "warm-to-cold")
    with open_readers(site, "live.t") as readers:
        with readers.waiting() as answers:
            site.ok("rehydrate", "t", *FIRST_DAY)
        assert not wrong_answers(answers, readers.digest("twin"))
        with readers.waiting() as answers:
            site.sql("BEGIN; ALTER TABLE t RENAME a TO c; ROLLBACK; ANALYZE t")
        assert set(answers.values()) == {readers.digest("twin")}
        with readers.waiting() as answers:
            site.sql("ALTER TABLE t RENAME a TO c; ALTER TABLE t RENAME b TO a; ALTER TABLE t RENAME c TO b")
        assert wrong_answers(answers) == {"select": "42804"}


@slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_readers_run_through_moves_and_returns(open_site, layout):
    units = -(-MOVES // (2 * len(LAYOUTS)))  # each goes to the lake, and returns
    days = min(units, 10)
    site = open_site(layout, "read", days)
    random = Random(choose_seed())
    is_done = threading.Event()
    counts = Counter()

    def read_until_done():
        while not is_done.wait(random.uniform(0.5, 2)):  # a move needs a moment without readers
            with readers.waiting() as answers:
                is_done.wait(random.choice((0, 0.1, 0.5)))
            counts.update(answers.items())

    def run_until(command, tiers):
        for _ in range(10):  # it gives way to readers
            result = site.tiering(*command)
            if not result.code and site.sql("SELECT tier FROM tiering.unit") == tiers:
                return
        pytest.fail(result.err + result.out)

    with open_readers(site, "history.t", list(FORMS)[:7]) as readers, ThreadPoolExecutor(1) as pool:
        expected = readers.digest("twin")
        reading = pool.submit(read_until_done)
        try:
            for _ in range(0, units, days):
                run_until(move("hot-to-warm"), [("warm",)] * days)
                run_until(move("warm-to-cold"), [("cold",)] * days)
                run_until(("untier", "t"), [])
                site.ok("untier", "t", "--resume-tiering")
        finally:
            is_done.set()
        reading.result()
        counts.update(readers.read().items())
    print(sorted(counts.items()))
    assert {answer for _, answer in counts} - {RETRY} == {expected}
