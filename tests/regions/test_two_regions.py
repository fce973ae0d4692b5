"""Two regions end to end: replication, lag, drills, failover, failback and fencing."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta

import pytest
from psycopg2 import errors as pg_errors
from pymongo import MongoClient
from pymongo.errors import DuplicateKeyError, NotPrimaryError
from redis import RedisCluster
from redis.backoff import NoBackoff
from redis.exceptions import TimeoutError as RedisTimeout
from redis.retry import Retry

from tests.suites.faults.recovery.region_defects import DEFECTS_BY_DRILL, DRILL_LIFE, guarded
from tests.suites.faults.regions.pair import Documents, Keys, Rows, Writer
from tests.support.setups.installation import Installation
from tests.support.setups.two_regions import EAST, LIFE, POLICY, STORES, WEST, TwoRegions, open_regions
from tests.support.wait import wait_until
from tiering import errors
from tiering.launch import command_of
from tiering.model.regions import Role, Step, Switch
from tiering.recovery.plan.report import title_of
from tiering.regions.candidate import open_candidate
from tiering.regions.drill import drill_regions
from tiering.regions.embedded import require_primary, start_embedded_regions
from tiering.regions.failover import open_failover
from tiering.regions.status import collect_status, lag_metrics
from tiering.regions.switchover import open_incumbent
from tiering.settings import load_settings

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def world() -> Iterator[TwoRegions]:
    with open_regions() as opened:
        yield opened


def await_replicas(world: TwoRegions) -> None:
    wait_until(lambda: all(copy.lag == timedelta(0) for copy in world.copies().values()), "every replica has caught up")


def test_every_store_replicates_and_is_read_only(world: TwoRegions) -> None:
    await_replicas(world)
    copies = world.copies()
    assert copies.keys() == set(STORES)
    assert {copy.role for copy in copies.values()} == {Role.COPY}
    assert not [copy.why_not for copy in copies.values() if copy.why_not]
    picture = world.status()
    assert picture.primary == EAST
    watched = {series.of: value for series, value in lag_metrics(picture, {}).values.items()}
    assert {f"{WEST}, {store}" for store in STORES} <= watched.keys()
    with pytest.raises(pg_errors.ReadOnlySqlTransaction), world.west.postgres.connect("trading") as connection:
        connection.cursor().execute("CREATE TABLE public.astray (n int)")


@pytest.mark.parametrize("name", DEFECTS_BY_DRILL)
def test_the_drill_finds_planted_defects(world: TwoRegions, name: str) -> None:
    defects = DEFECTS_BY_DRILL[name]
    await_replicas(world)
    with ExitStack() as planted:
        for defect in defects:
            planted.enter_context(defect.plant(world))
        report = drill_regions(world.settings, datetime.now(UTC), DRILL_LIFE)
    assert report is not None
    assert not report.passed
    reported = {(defect.code, defect.subject) for defect in report.defects}
    assert reported >= {(defect.code, defect.subject) for defect in defects}, report.defects


def test_drill_of_healthy_regions_passes_and_leaves_the_primary_running(world: TwoRegions) -> None:
    await_replicas(world)
    started_at = datetime.now(UTC)
    with guarded(world):
        report = drill_regions(world.settings, started_at - timedelta(minutes=5), DRILL_LIFE)
    assert report is not None
    assert report.incident_at >= started_at, "the lags are not those of the scheduled time"
    assert report.passed, (report.defects, report.measured)
    assert {one.text for one in report.measured} >= set(STORES)
    assert {phase.subject for phase in report.phases if phase.name == "step"} == set(Step)
    assert "passed" in title_of(report)
    assert (world.status().primary, {copy.role for copy in world.copies().values()}) == (EAST, {Role.COPY})


def test_cut_link_is_reported_as_lag_and_replication_catches_up(world: TwoRegions) -> None:
    world.west.link.change(is_cut=True)
    try:
        with MongoClient[dict[str, object]](world.east.mongo.url("admin")) as client:
            users = client["trading"]["users"]
            users.insert_one({"_id": 1, "name": "one"})
            users.delete_one({"_id": 1})
            users.insert_one({"_id": 2, "name": "one"})

        def is_reported() -> bool:
            problems = "\n".join(world.status().problems)
            return all(f"{WEST}: {store} is " in problems for store in ("postgresql/main", "mongodb/main"))

        wait_until(is_reported, "the lag of both is reported")
    finally:
        world.west.link.change(is_cut=False)
    await_replicas(world)
    with MongoClient[dict[str, object]](world.west.mongo.url("admin")) as client:
        wait_until(lambda: client["trading"]["users"].find_one({"_id": 2}), "the user has arrived")
        assert client["trading"]["news"].count_documents({}) == 100
        assert [user["_id"] for user in client["trading"]["users"].find()] == [2]


class Killed(BaseException):
    """Interrupts a failover like a signal: the product does not catch it."""


@pytest.fixture(scope="module")
def refusal(world: TwoRegions) -> errors.HeldError:
    """Ada approves a failover. The primary's lease is revoked but it has no guard, so an operator must stop it."""
    await_replicas(world)
    one = open_failover(world.settings, POLICY, WEST, print, LIFE)
    one.lease.take(EAST, datetime.now(UTC))
    plan = one.plan()
    assert (plan.old, plan.refusals, plan.is_guarded) == (EAST, (), True)
    with open_candidate(world.settings, POLICY, WEST) as candidate, pytest.raises(errors.HeldError) as raised:
        one.run(plan, candidate, "Ada", datetime.now(UTC))
    return raised.value


def test_region_that_still_accepts_writes_is_not_replaced(world: TwoRegions, refusal: errors.HeldError) -> None:
    assert "still accepts writes" in str(refusal)
    assert {copy.role for copy in world.copies().values()} == {Role.COPY}
    assert world.status().primary == EAST


def _cut(world: TwoRegions) -> None:
    """Cut the link between the regions, and wait until replication has stopped."""
    world.west.link.change(is_cut=True)
    cut = timedelta(seconds=1)
    wait_until(lambda: (world.copies()["postgresql/main"].lag or cut) > cut, "nothing arrives any more")


@pytest.fixture(scope="module")
def switch(world: TwoRegions, refusal: errors.HeldError) -> Switch:
    """The primary is lost with writes that were not replicated. The failover is killed after each step, and resumed."""
    with MongoClient[dict[str, object]](world.east.mongo.url("admin"), w=2) as client:
        client["trading"]["users"].insert_one({"name": "taken"})
    with world.east.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE public.orders AS SELECT 1 AS n")
    await_replicas(world)
    with world.east.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE public.fills (n int)")
        cursor.execute("BEGIN; INSERT INTO public.fills SELECT generate_series(1, 3)")
        _cut(world)
        cursor.execute("COMMIT")
    with world.east.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("INSERT INTO public.orders SELECT generate_series(101, 107)")
        cursor.execute("DELETE FROM public.orders WHERE n = 1")
        cursor.execute("BEGIN; INSERT INTO public.orders VALUES (200); ROLLBACK")
    for service in ("postgres", "redis", "mongo", "s3"):
        world.east.kill(service)

    for last in (
        Step.LOOK,
        Step.APPROVED,
        Step.FENCED,
        Step.DRAINED,
        Step.PROMOTED,
        Step.VERIFIED,
        Step.OPEN,
        Step.TOLD,
        None,
    ):

        def die(text: str, last: Step | None = last) -> None:
            if last is not None and text.startswith(f"{last}:"):
                raise Killed

        one = open_failover(world.settings, POLICY, WEST, die, LIFE)
        with suppress(Killed), open_candidate(world.settings, POLICY, WEST) as candidate:
            done = one.run(one.plan(), candidate, f"killed after {last}", datetime.now(UTC))
    world.west.link.change(is_cut=False)
    return done


def test_failover_resumes_after_being_killed_at_every_step(world: TwoRegions, switch: Switch) -> None:
    assert (switch.old, switch.to, switch.epoch) == (EAST, WEST, 2)
    assert switch.approved_by == "Ada"  # the first approval counts
    assert switch.uncounted == ("postgresql/main", "mongodb/main")
    assert all(dict(switch.reached)[store] for store in STORES)
    wait_until(lambda: world.status().primary == WEST, "the other region is seen as the primary")
    with world.west.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("INSERT INTO public.orders VALUES (2)")
        cursor.execute("SELECT n FROM public.orders ORDER BY n")
        assert cursor.fetchall() == [(1,), (2,)]
    refused = pytest.raises(DuplicateKeyError)
    with MongoClient[dict[str, object]](world.west.mongo.url("admin")) as client, refused:
        client["trading"]["users"].insert_one({"name": "taken"})
    tenure = open_failover(world.settings, POLICY, WEST, print).lease.current_tenure()
    assert tenure is not None
    assert (tenure.region, tenure.epoch, tenure.is_revoked) == (WEST, 2, False)


@pytest.mark.usefixtures("switch")
def test_lost_region_rejoins_as_a_replica_and_fails_back_without_loss(world: TwoRegions) -> None:
    env = world.env
    with pytest.raises(errors.HeldError, match="us-west-2 has replaced this region"):
        require_primary(world.east, env)
    start_embedded_regions(world.east, POLICY, env)
    settings = load_settings(env)
    kept = world.east.directory / "postgres.before-epoch-2"
    result = Installation(env.parent).tiering("regions", "--lost", kept, "--json")
    assert result.code == 3, result.err
    lost = [tuple(one.values()) for one in result.json["lost"]]
    assert lost == [("trading", "public.fills", 3, 0, 0), ("trading", "public.orders", 7, 0, 1)]
    assert "lost MongoDB writes is unknown" in result.err
    world.east.stop("postgres")  # as on the old primary's host
    assert Installation(env.parent).tiering("regions", "--lost", kept, "--json").json == result.json
    start_embedded_regions(world.east, POLICY, env)

    def can_take_over() -> bool:
        region = collect_status(settings, POLICY).of(EAST)
        return all(copy.role is Role.COPY and not copy.why_not for copy in region.copies if copy.store in STORES)

    wait_until(can_take_over, "the lost region is a replica")
    writers = [Writer(one(world.west)) for one in (Rows, Documents, Keys)]
    for writer in writers:
        writer.await_writes(20)
    one = open_failover(settings, POLICY, EAST, print, LIFE)
    plan = one.plan()
    assert (plan.old, plan.is_planned, plan.refusals) == (WEST, True, ())
    with (
        open_candidate(settings, POLICY, EAST, is_planned=True) as candidate,
        open_incumbent(settings, POLICY, WEST, EAST) as incumbent,
    ):
        done = one.run(plan, candidate, "Ada", datetime.now(UTC), incumbent)
    for writer in writers:
        lost = writer.lost_in(world.east)
        assert not lost, f"{type(writer.store).__name__}: {len(lost)} of {len(writer.journal)} are lost"
    assert (done.epoch, done.uncounted) == (3, ())
    assert str(collect_status(settings, POLICY).lease).startswith(f"{EAST} holds the lease (epoch 3)")
    require_primary(world.east, env)


def test_guard_fences_a_region_whose_lease_was_revoked(world: TwoRegions) -> None:
    """The command, as a service runs it: writes to PostgreSQL and MongoDB are refused, and those to Redis wait."""
    log = world.env.with_name("guard.log")
    systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    systemd.bind(f"\0tiering-guard-{os.getpid()}")
    variables = os.environ | {"NOTIFY_SOCKET": f"@tiering-guard-{os.getpid()}"}
    with log.open("w") as stderr:
        guard = subprocess.Popen(command_of("tiering.cli", "guard"), cwd=world.env.parent, stderr=stderr, env=variables)
    lease = open_failover(load_settings(world.env), POLICY, WEST, print).lease
    cache = RedisCluster.from_url(world.east.redis.url, socket_timeout=1, retry=Retry(NoBackoff(), 0))
    try:
        wait_until(lambda: "is the primary" in log.read_text() or guard.poll() is not None, "the first renewal")
        assert guard.poll() is None, log.read_text()
        with systemd:
            assert systemd.recv(100, socket.MSG_DONTWAIT) == b"READY=1"
        tenure = lease.current_tenure()
        assert tenure is not None
        lease.revoke(tenure, WEST)
        wait_until(lambda: getattr(lease.current_tenure(WEST), "is_over", False), "the region to confirm fencing")
        with world.east.postgres.connect("trading") as connection, connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM tiering.heartbeat")
            with pytest.raises(pg_errors.ReadOnlySqlTransaction):
                cursor.execute("DELETE FROM tiering.heartbeat")
        with MongoClient[dict[str, object]](world.east.mongo.url("admin")) as client, pytest.raises(NotPrimaryError):
            client["trading"]["users"].insert_one({"name": "fenced"})
        assert cache.get("order:0") is None
        with pytest.raises(RedisTimeout):
            cache.set("order:0", 0)
    finally:
        guard.terminate()
        guard.wait()
