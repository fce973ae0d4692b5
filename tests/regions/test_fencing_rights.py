"""A guard that cannot fence says so in its lease, and a failover then does not rely on the lease's expiry."""

import re
import tempfile
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg2
import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import query
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.model.regions import Copy, Picture, Region, RegionPolicy, Role
from tiering.regions.failover import Failover, FailoverRun
from tiering.regions.guard import GuardConfig, LeaseGuard
from tiering.regions.lease import RegionLease
from tiering.regions.plan.failover import automatic_refusals
from tiering.regions.stores.fence import ManualFence, PostgresFence
from tiering.regions.stores.witness import PlainRecords
from tiering.stores.postgres.connection import fetch

NOW = datetime(2026, 12, 21, tzinfo=UTC)
POLICY = RegionPolicy("east", ("west",), "north")
STORE = "postgresql/main"
GUIDE = Path(__file__).parents[2] / "docs/optional/regions.md"


@pytest.fixture
def lease(tmp_path):
    buckets = {name: PlainRecords(DirectoryObjects(tmp_path / name)) for name in ("east", "west")}
    opened = RegionLease(PlainRecords(DirectoryObjects(tmp_path / "north")), buckets, timedelta(0))
    opened.take("east", NOW)
    return opened


@pytest.fixture
def failover(lease):
    """A failover from a region that is cut off."""
    east = Region("east", (Copy(STORE, "east", Role.SILENT, None, None, "no response"),))
    west = Region("west", (Copy(STORE, "west", Role.COPY, NOW, timedelta(0), ""),))
    return Failover(POLICY, "west", lambda names: Picture(NOW, "", (east, west)), lease, print, print)


def run_until_fenced(failover, plan):
    run = FailoverRun(failover, plan, None, "an operator", NOW)
    run.approve()
    run.fence()


def test_a_failover_that_cannot_fence_needs_the_stronger_phrase_also_to_resume(lease, failover):
    lease.record_fencing_obstacle(lease.current_tenure(), "a grant is missing")

    plan = failover.plan()

    assert plan.phrase == "east is stopped and west replaces it"
    assert automatic_refusals(POLICY, plan, NOW) == ["a person has to stop east"]
    run_until_fenced(failover, plan)
    assert lease.primary() == "west"
    assert failover.plan().phrase == plan.phrase


def test_an_obstacle_after_the_approval_stops_the_failover(lease, failover):
    plan = failover.plan()
    lease.record_fencing_obstacle(lease.current_tenure(), "a grant is missing")

    with pytest.raises(errors.HeldError, match="a grant is missing"):
        run_until_fenced(failover, plan)

    assert lease.primary() != "west"
    second_plan = failover.plan()
    run_until_fenced(failover, second_plan)
    assert failover.plan().phrase == second_plan.phrase


def test_a_manual_fence_is_neither_set_nor_lifted_by_us(settings):
    read_only = SecretStr(settings.hot_pg_url.get_secret_value() + "?options=-cdefault_transaction_read_only%3Don")
    with pytest.raises(errors.HeldError, match="its writes yourself"):
        ManualFence(STORE, settings.hot_pg_url).block_writes()
    with pytest.raises(errors.HeldError, match="its writes yourself"):
        ManualFence(STORE, read_only).allow_writes(confirm=lambda: None)


@pytest.mark.slow
def test_an_ordinary_role_fences_with_the_guides_grants(lease):
    with (
        tempfile.TemporaryDirectory(prefix="tiering-fence-") as name,
        Stack(Path(name), services={"postgres"}) as stack,
    ):
        admin_url = stack.postgres.url("trading")
        query(admin_url, "CREATE ROLE guard LOGIN PASSWORD 'guard'; CREATE ROLE app LOGIN PASSWORD 'app'")
        urls = {role: re.sub("//.*@", f"//{role}:{role}@", admin_url) for role in ("guard", "app")}
        config = GuardConfig("east", True, lease, [PostgresFence(STORE, SecretStr(urls["guard"]))], print)
        guard = LeaseGuard(config, lambda deadline: None)

        def find_obstacle():
            guard.check_rights(lease.current_tenure())
            return lease.read_fencing_obstacle()

        stop = threading.Event()
        thread = threading.Thread(target=guard.run, args=(stop,), daemon=True)
        thread.start()
        obstacle = wait_until(lease.read_fencing_obstacle)
        stop.set()
        thread.join()
        assert "GRANT pg_signal_backend TO guard" in obstacle
        for grant in re.findall("^ *(GRANT .* TO) tiering;$", GUIDE.read_text(), re.MULTILINE):
            query(admin_url, f"{grant} guard")
        wait_until(lambda: not find_obstacle())

        with closing(psycopg2.connect(admin_url)) as admin, closing(psycopg2.connect(urls["app"])):
            admin.autocommit = True
            assert "only a superuser" in find_obstacle()
            assert not config.fence()
            wait_until(lambda: not fetch(admin, "SELECT 1 FROM pg_stat_activity WHERE usename = 'app'"))
        wait_until(config.fence)
