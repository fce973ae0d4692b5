"""The runbooks for moves that need help: late rows, a stuck unit, and a disk that fills."""

import re
from contextlib import chdir, closing
from datetime import UTC, datetime

import psycopg2
import pytest

from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.shop import OrdersInstallation
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition

pytestmark = pytest.mark.slow

DAY = datetime(2024, 1, 5, 15, tzinfo=UTC)


def unit(site, name="market_bars/2024-01-05"):
    [found] = site.ok("explain", "market_bars", name, "--json").json["units"]
    return found


@follows("late-rows", "Diagnosis", "Resolution")
def test_late_rows_are_merged_by_the_flow_and_by_the_command(served_site):
    site = served_site
    shell = Shell(served_site.directory)
    site.add_bars(DAY, 10)
    site.move("market_bars", "hot-to-warm")

    for generation, way in enumerate(("prefect", "tiering run"), start=2):
        site.add_bars(DAY, 3, first=generation * 10)
        _, days = shell.follow("late-rows", "Diagnosis")
        assert re.search(r"2024-01-05 .*\| +3 \|", days.out)
        assert unit(site)["late_rows"] == 3

        shell.follow("late-rows", "Resolution", only=way)

        assert (
            f"2024-01-05/g{generation}" in shell.inline("late-rows", "Verification", "tiering explain market_bars").out
        )
        assert unit(site)["late_rows"] == 0
    shell.inline("late-rows", "Verification", "tiering fsck")
    assert site.sql("SELECT count(*) FROM warm.market_bars") == [(16,)]


def interrupt_export(site):
    """Leave the due move to the lake after its copy, as a killed run does; return the move's id."""
    with chdir(site.directory), open_current_stores() as stores:
        dataset = lifecycle.require_dataset(stores, "market_bars")
        [move_id] = lifecycle.begin_moves(
            stores, lifecycle.plan_dataset(stores, dataset, NOW, [Transition.WARM_TO_COLD])
        )
        lifecycle.run_moves(stores, [move_id], NOW, "killed", [MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY])
    return move_id


@follows("stuck-unit", "Diagnosis", "Resolution")
def test_unit_leased_by_a_dead_client_moves_after_its_backend_is_terminated(served_site):
    site = served_site
    shell = Shell(served_site.directory)
    site.add_bars(NOW, 1)
    site.add_bars(DAY, 10)
    site.move("market_bars", "hot-to-warm")
    move_id = interrupt_export(site)
    with closing(psycopg2.connect(site.setting("warm_pg_url"))) as dead, dead.cursor() as cursor:
        dead.autocommit = True
        cursor.execute("SELECT pg_advisory_lock(1879048192, %s)", (move_id,))
        site.move("market_bars", "warm-to-cold")
        assert (unit(site)["tier"], unit(site)["state"]) == ("warm", "COPIED"), "that lock is the lease"

        explained, _, moves, holders, _ = shell.follow("stuck-unit", "Diagnosis")
        assert "COPIED" in explained.out
        assert "COPIED" in moves.out
        [pid] = re.findall(rf"^ *{move_id} \| +(\d+) \|", holders.out, re.MULTILINE)
        shell.follow("stuck-unit", "Resolution", only=slice(2), fill={"PID": pid})

    explained = shell.inline("stuck-unit", "Verification", "tiering explain market_bars market_bars/2024-01-05")
    assert "COPIED" not in explained.out
    assert unit(site)["tier"] == "cold"

    site.add_bars(DAY.replace(day=8), 10)
    site.move("market_bars", "hot-to-warm")
    interrupt_export(site)
    shell.follow("stuck-unit", "Resolution", only="tiering run")
    assert unit(site, "market_bars/2024-01-08")["tier"] == "cold"
    shell.inline("stuck-unit", "Verification", "tiering fsck")
    assert site.count("market_bars") == 21


@pytest.mark.slow
@follows("full-disk-or-bucket", "A nearly full disk")
def test_a_table_on_a_nearly_full_disk_gets_smaller(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(fresh_settings, tmp_path)
    size = "SELECT pg_total_relation_size('events')"
    shop.set_policy(("hot_to_warm: 3mo, compression: 3mo, ", ""), ("window: 1d", "window: 0h, disk_budget: 1MB"))
    [(first_size,)] = shop.own(size)
    answer = {"--no-rewrite": "--no-rewrite --yes"}  # the reader answers in a terminal
    Shell(shop.directory).follow("full-disk-or-bucket", "A nearly full disk", fill=answer)
    assert shop.own(size)[0][0] < 0.4 * first_size
    assert not shop.sql("SELECT 1 FROM pg_tables WHERE schemaname = 'tier_trash'")
    shop.assert_same_answer("events")


@follows("stuck-unit", "Overlapping partitions")
def test_rows_beside_an_overlapping_partition_get_their_own_in_any_time_zone(site):
    site.sql(
        """CREATE TABLE hot.market_bars_by_hand PARTITION OF hot.market_bars
           FOR VALUES FROM ('2024-01-05 12:00Z') TO ('2024-01-06 12:00Z')"""
    )
    site.add_bars(NOW, 1)
    site.add_bars(DAY.replace(hour=1), 10)
    site.move("market_bars", "hot-to-warm")
    assert site.sql("SELECT count(*) FROM hot.market_bars_late") == [(10,)]
    assert "overlap" in site.ok("explain", "market_bars", "--all").out
    shell = Shell(site.directory, variables={"PGTZ": "America/New_York"})

    shell.follow("stuck-unit", "Overlapping partitions")

    site.move("market_bars", "hot-to-warm")
    assert site.sql("SELECT count(*) FROM warm.market_bars") == [(10,)]
    shell.inline("stuck-unit", "Verification", "tiering fsck")


@follows("full-disk-or-bucket", "Diagnosis", "Free space")
def test_each_way_to_free_space_takes_data_out_of_the_database(site, shell, stack, tmp_path):
    """The disk is not really full here; `tests/suites/faults` has what happens then."""

    def tables(schema):
        return site.sql("SELECT count(*) FROM pg_tables WHERE schemaname = %s", (schema,))[0][0]

    (site.directory / ".stack").symlink_to(stack.directory)
    site.add_bars(NOW, 1)
    site.add_bars(DAY, 10)
    site.add_bars(days_ago(30), 10)
    site.move("market_bars", "hot-to-warm")

    shell.follow("full-disk-or-bucket", "Free space", fill={"/big/disk": tmp_path})
    assert unit(site)["tier"] == "cold"
    assert unit(site, f"market_bars/{days_ago(30):%Y-%m-%d}")["compressed"]

    _, schemas, _, trash, _ = shell.follow("full-disk-or-bucket", "Diagnosis")
    assert "tier_trash" in schemas.out
    assert "(0 rows)" not in trash.out
    shell.inline("full-disk-or-bucket", "Free space", "tiering sweep")
    assert tables("tier_trash") > 0, "the undo window has not passed"
    site.set_policy(("undo_window: 1d", "undo_window: 0h"))
    shell.inline("full-disk-or-bucket", "Free space", "tiering sweep")
    assert tables("tier_trash") == 0

    shell.inline("full-disk-or-bucket", "Verification", "tiering fsck")
    assert site.count("market_bars") == 21
