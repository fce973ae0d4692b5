"""Retention by tenant and `repair` meet kills, restores, a staging copy and failovers.

The model has no families, so these histories are scripted, and compare with the plain tables of tests/suites/twin.
"""

import tempfile
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random

import pytest

from tests.suites.history.kill import run_killed
from tests.suites.history.operations import HOT_PG, WARM_PG
from tests.suites.history.regional_world import OBJECTIVES, RegionalEnvironment
from tests.suites.history.shared_world import SharedServerEnvironment
from tests.suites.history.world import EAST, WEST, WITNESS
from tests.suites.twin.tenants import KeylessChild, TenantFamily, time_of
from tests.support.seeds import choose_seed

pytestmark = pytest.mark.slow

REGIONS = f"\nregions: {{primary: {EAST}, backups: [{WEST}], witness: {WITNESS}}}"
KILL_STRIDE = 6


@contextmanager
def open_orders(form, environment, *arguments, **options):
    """Yield a world and its orders, of which day 0 is cold, day 1 warm with late rows, and day 2 hot."""

    class World(environment):
        def install(self):
            self.site = form(self.site.directory)
            (self.directory / "policies.yaml").write_text(self.site.policy_text() + REGIONS + OBJECTIVES)
            self.site.install()

    with (
        tempfile.TemporaryDirectory(prefix="tiering-history-") as directory,
        closing(World(Path(directory), *arguments, **options)) as world,
    ):
        world.open()
        site = world.site
        for day in range(3):
            site.write(day)
        site.move_until(1, "hot-to-warm")
        site.move_until(0, "warm-to-cold")
        site.write(1)
        yield world, site


def read_twins(site):
    return {name: site.twin(f"SELECT array_agg(t)::text FROM {name} t")[0] for name in site.tables}


def reset_twins(site, twins):
    site.twin("DELETE FROM orders")
    for name, rows in twins.items():
        site.twin(f"INSERT INTO {name} SELECT * FROM unnest(%s::{name}[])", rows)


def test_an_expiry_that_is_killed_again_and_again_finishes_and_can_be_undone(stack):
    dice = Random(f"{KeylessChild.__name__} {choose_seed()}")
    with open_orders(KeylessChild, SharedServerEnvironment, stack, is_one_database=True) as (world, site):
        twins = read_twins(site)
        for day in (11, 12, 13):  # one more unit comes due, so each tier gets its kills
            for kill_count in count():
                change = kill_count * KILL_STRIDE + dice.randint(1, KILL_STRIDE)
                print(f"day {day}: kill before change {change}")
                if ran := run_killed(world, ("run", "expire", "--at", time_of(day)), change):
                    break
            assert ran.code == 0, ran.err
            assert kill_count
            site.expire_twin(day)
            site.compare()

        for number in sorted({unit["delete"] for unit in site.ok("undo", "--json").json["units"]} - {None}):
            site.ok("undo", "--delete", number)
        reset_twins(site, twins)
        site.compare()
        site.ok("untier", "orders")
        site.compare_hot()


def test_rows_expire_again_after_either_database_went_back_but_not_from_a_copy(stack):
    with open_orders(TenantFamily, SharedServerEnvironment, stack, is_one_database=False) as (world, site):
        world.stage(is_copy=True)
        contents = world.shared_contents()
        assert "copy" in world.staging.tiering("run", "expire", "--at", time_of(13)).err
        assert world.shared_contents() == contents

        # The restore of the warm database brings back the rows that had expired from its tables, which is reported.
        returned = {"orders/2024-01-02": 1, "items/2024-01-02": 2, "notes/2024-01-02": 1}
        for day, store, differences in ((13, HOT_PG, {}), (23, WARM_PG, returned)):
            world.back_up(day, by_flow=False)
            assert site.run_expiry(day).code == 0
            world.restore(day, {store})
            assert "tiering reconcile" in site.run_expiry(day).err
            reconciled = site.tiering("reconcile", "--at", time_of(day), "--json")
            assert {loss["unit"]: loss["row_count"] for loss in reconciled.json["losses"]} == differences
            assert reconciled.code == (3 if differences else 0)
            assert site.expire(day)["rows"]
        site.ok("reconcile", "--at", time_of(23))


def test_a_repair_reaches_back_over_a_recovery_and_a_failover_without_the_expired_rows():
    with open_orders(TenantFamily, RegionalEnvironment) as (world, site):
        world.back_up(1, by_flow=False)
        site.write(3)
        world.back_up(2, by_flow=False)
        site.expire(30)
        twins = read_twins(site)

        world.restore(1, {HOT_PG})
        site.ok("reconcile", "--at", time_of(30))
        site.compare()
        assert len(site.expire(30)["rows"]) == 3
        world.back_up(3, by_flow=False)
        abandoned_at, _ = world.points[2]
        site.ok("repair", "orders", "--to", abandoned_at, "--yes")
        reset_twins(site, twins)
        site.compare()

        world.back_up(4, by_flow=False)
        before_mistake, _ = world.points[4]
        site.ok("delete", "orders", "--where", "tenant = 3")
        site.ok("mirror", "--once")
        world.fail_over()
        site.directory = world.site.directory
        site.ok("repair", "orders", "--to", before_mistake, "--yes")
        site.compare()
        site.set_plans(3, "free")
        assert len(site.expire(30)["rows"]) == 4
