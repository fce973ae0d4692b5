"""No region is promoted, and no failover is aborted, without approval or after the situation has changed."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest
from redis import Redis

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.small_vault import empty_redis
from tests.support.setups.table_dataset import NOW
from tiering import errors
from tiering.model.hash_slots import SLOTS
from tiering.model.regions import FENCED, Copy, Picture, Region, RegionPolicy, Role
from tiering.regions.abort import FailoverAbort
from tiering.regions.candidate import Candidate
from tiering.regions.failover import Failover, FailoverRun, open_switch
from tiering.regions.journal import FailoverJournal
from tiering.regions.lease import RegionLease
from tiering.regions.plan.abort import JournalEntry, PromotionEvent
from tiering.regions.stores.redis import RegionRedis
from tiering.regions.stores.witness import PlainRecords
from tiering.regions.switchover import IncumbentRegion

POLICY = RegionPolicy("east", ("west", "south"), "north")
STORE = "postgresql/main"


class Regions:
    """A lease in directories, which the east holds, and the status that the regions report."""

    def __init__(self, directory):
        self.copies = {name: Copy(STORE, name, Role.COPY) for name in POLICY.backups}
        self.set_role("east", Role.SILENT)
        buckets = {name: PlainRecords(DirectoryObjects(directory / name)) for name in self.copies}
        self.lease = RegionLease(PlainRecords(DirectoryObjects(directory / "witness")), buckets, timedelta(hours=1))
        self.lease.take("east", NOW)
        self.steps = []

    def set_role(self, region, role, why_not=""):
        self.copies[region] = Copy(STORE, region, role, why_not=why_not)

    def status(self, _):
        return Picture(NOW, "", tuple(Region(name, (copy,)) for name, copy in self.copies.items()))

    def failover(self, to="west"):
        return Failover(POLICY, to, self.status, self.lease, print, print)

    def start(self, to="west", incumbent=None, promote=None):
        failover = self.failover(to)
        candidate = Candidate({STORE: promote or self.step("promote")}, [])
        return FailoverRun(failover, failover.plan(), candidate, "Ada", NOW, incumbent)

    def step(self, name):
        """Return an action that records its name, and the region that may write at that time."""
        return lambda: self.steps.append((name, self.lease.primary()))

    def end_tenure(self, successor):
        tenure = self.lease.current_tenure()
        self.lease.revoke(tenure, successor)
        self.lease.confirm_fenced(tenure)

    def hand_over(self, successor):
        self.end_tenure(successor)
        self.lease.take(successor, NOW)

    def take_lease(self, **options):
        """Run a failover to the west up to its first promotion."""
        run = self.start(**options)
        run.approve()
        self.end_tenure("west")
        run.fence()
        run.drain()
        return run


@pytest.fixture
def regions(tmp_path):
    return Regions(tmp_path)


@pytest.mark.parametrize(
    ("approver", "phrase"), [("", "west replaces east"), ("Ada", "south replaces east")], ids=["nobody", "phrase"]
)
def test_a_failover_needs_a_name_and_its_phrase(regions, settings, tmp_path, approver, phrase):
    own_settings = settings.model_copy(update={"region": "west", "regions_dir": tmp_path})
    failover = regions.failover()

    with (
        pytest.raises(errors.HeldError, match="not approved"),
        open_switch(own_settings, failover, failover.plan(), approver, phrase),
    ):
        pass


def test_a_refused_plan_is_not_run(regions):
    regions.set_role("west", Role.COPY, "its replay is paused")

    with pytest.raises(errors.HeldError, match="its replay is paused"):
        regions.start()


@pytest.mark.parametrize("holder", ["south", "west"])
def test_a_plan_is_refused_once_the_lease_has_another_holder(regions, holder):
    run = regions.start()
    regions.hand_over(holder)

    with pytest.raises(errors.HeldError, match="the lease has changed"):
        run.approve()


def test_a_failover_to_a_second_region_is_refused(regions):
    regions.start("south").approve()

    with pytest.raises(errors.HeldError, match="Ada has already approved a failover to south"):
        regions.start("west").approve()


def test_the_lease_is_not_taken_while_the_old_region_accepts_writes(regions):
    run = regions.start()
    regions.end_tenure("west")
    regions.set_role("east", Role.PRIMARY)

    with pytest.raises(errors.HeldError, match="still accepts writes"):
        run.run_steps()

    assert regions.lease.primary() == ""
    assert not regions.steps


def test_an_overtaken_failover_promotes_nothing(regions):
    run = regions.take_lease()
    regions.hand_over("south")

    with pytest.raises(errors.HeldError, match="the lease has changed"):
        run.promote(STORE)

    assert not regions.steps


def record_abort(regions):
    """Do what an abort does before it is killed."""
    FailoverJournal(regions.lease.witness, 2).append(JournalEntry(PromotionEvent.ABORTED, "Grace"))


def test_an_aborted_failover_promotes_nothing(regions):
    run = regions.take_lease()
    record_abort(regions)

    with pytest.raises(errors.HeldError, match="this failover was aborted"):
        run.promote(STORE)

    assert not regions.steps


def test_a_failover_that_is_aborted_during_the_fence_does_not_take_the_lease(regions):
    run = regions.start(incumbent=IncumbentRegion({STORE: lambda: record_abort(regions)}, {}, {}))

    with pytest.raises(errors.HeldError, match="this failover was aborted"):
        run.run_steps()

    assert regions.lease.primary() == ""


def test_a_switchover_revokes_before_it_fences_and_drains_again_before_it_promotes(regions):
    incumbent = IncumbentRegion({STORE: regions.step("fence")}, {STORE: regions.step("drain")}, {})

    regions.start(incumbent=incumbent).run_steps()

    assert regions.steps == [("drain", "east"), ("fence", ""), ("drain", "west"), ("promote", "west")]


def time_out():
    raise errors.StoreUnavailable("reach", STORE, "no response")


def test_the_lease_is_not_released_until_every_store_of_the_old_primary_is_fenced(regions):
    incumbent = IncumbentRegion({STORE: regions.step("fence"), "mongodb/main": time_out}, {}, {})

    with pytest.raises(errors.StoreUnavailable):
        regions.start(incumbent=incumbent).run_steps()

    assert regions.lease.primary() == ""
    assert not regions.lease.current_tenure().is_over


@pytest.mark.parametrize(
    ("approver", "phrase"), [("", "east stays primary"), ("Grace", "west stays primary")], ids=["nobody", "phrase"]
)
def test_an_abort_needs_a_name_and_its_phrase(regions, approver, phrase):
    regions.take_lease()
    abort = FailoverAbort(regions.failover())

    with pytest.raises(errors.HeldError, match="not approved"):
        abort.run(abort.plan(), [], approver, phrase, NOW)

    assert regions.lease.primary() == "west"


def test_an_abort_is_refused_if_a_database_was_promoted_since_its_plan(regions):
    regions.take_lease()
    abort = FailoverAbort(regions.failover())
    plan = abort.plan()
    regions.set_role("west", Role.PRIMARY)

    with pytest.raises(errors.HeldError, match="was promoted"):
        abort.run(plan, [], "Grace", plan.phrase, NOW)

    assert regions.lease.primary() == "west"


def test_a_promotion_without_a_response_prevents_an_abort(regions):
    with pytest.raises(errors.StoreUnavailable):
        regions.take_lease(promote=time_out).promote(STORE)

    [refusal] = FailoverAbort(regions.failover()).plan().refusals

    assert "may still be promoted" in refusal


def test_an_abort_is_refused_if_a_promotion_takes_effect_while_it_waits(regions):
    def fence_promoted_region(_):
        regions.set_role("west", Role.COPY, FENCED)
        regions.lease.confirm_fenced(regions.lease.current_tenure())

    with pytest.raises(errors.StoreUnavailable):
        regions.take_lease(promote=time_out).promote(STORE)
    regions.set_role("west", Role.SILENT)
    abort = FailoverAbort(replace(regions.failover(), report=fence_promoted_region))
    plan = abort.plan()

    with pytest.raises(errors.HeldError, match="was promoted"):
        abort.run(plan, [], "Grace", plan.phrase, NOW)

    assert regions.lease.primary() == ""


def test_an_abort_does_not_take_the_lease_from_a_later_failover(regions):
    regions.take_lease()
    regions.hand_over("south")

    with pytest.raises(errors.LeaseHeld, match="another failover"):
        regions.lease.hand_back(2, "east", NOW)

    assert regions.lease.primary() == "south"


def test_a_planned_takeover_of_redis_needs_a_replica_of_every_master(tmp_path):
    with empty_redis(tmp_path, (0, 0), (1, SLOTS - 1)) as [url, _], closing(RegionRedis(url)) as nodes:
        with Redis.from_url(url.get_secret_value()) as node:
            node.config_set("cluster-replica-no-failover", "yes")  # this puts it in the backup region
        nodes.refresh()

        with pytest.raises(errors.HeldError, match="no replica in the new region"):
            nodes.take_over(is_planned=True)
