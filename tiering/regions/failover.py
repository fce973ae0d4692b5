"""Fail over to another region.

The steps are LOOK (plan), APPROVED, FENCED (block writes in the old region), DRAINED (let the replicas catch up),
PROMOTED, VERIFIED (make a test write), OPEN (serve applications) and TOLD (notify). `Failover` makes the plan, and
`FailoverRun` implements the steps. The command runs them through `run_switch`, and `flows/regions.py` runs them as
Prefect tasks.

Every step is idempotent, so any process can resume an interrupted failover. Progress that cannot be seen on the servers
is recorded in the witness bucket; see `journal.py`. No server is promoted until the old primary's lease has ended and
its databases reject writes. Until the first server is promoted, `abort.py` can undo the failover.

A failover needs neither Prefect nor the lost region.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from tiering import errors
from tiering.backup import BackupLease, hold_lease
from tiering.backup.plan import FAILOVER_CHAIN_PREFIX, first_beat
from tiering.model.recovery import Beat
from tiering.model.regions import Picture, RegionPolicy, Step, Switch, SwitchPlan, describe_reached, describe_uncounted
from tiering.recovery import Notice, send_notification
from tiering.regions.candidate import RETRY_SECONDS, Candidate, open_candidate, verify_writable
from tiering.regions.config import load_all_region_settings, open_lease, read_region_policy
from tiering.regions.journal import FailoverJournal
from tiering.regions.lease import TTL, RegionLease, Tenure
from tiering.regions.plan.abort import JournalEntry, PromotionEvent
from tiering.regions.plan.failover import plan_failover, refuse_if_lossy, require_stopped_primary, split_brain_refusals
from tiering.regions.preflight import complete_plan
from tiering.regions.reconcile import reconcile_region
from tiering.regions.status import collect_status
from tiering.regions.switchover import IncumbentRegion, open_incumbent
from tiering.settings import Settings
from tiering.stores import activity
from tiering.stores.operators.port import NotPromoted

CACHE = "cache"
"""The name that stands for Redis in the list of servers to promote."""

RUN_LEASE = "failover-run"
RUN_LEASE_EXPIRES_AFTER = timedelta(seconds=30)


@dataclass
class Failover:
    """Plans and runs one failover to another region.

    Args:
        to: The region that becomes the new primary.
        status: A function that collects the replication status of the named regions. Each unreachable region costs
            several seconds.
        lease: The lease that decides which region is the primary. Its bucket also stores the failover's progress.
        report: A function that receives a progress message after each step.
        announce: A function that is called once, with a title and a text, to notify users that the failover is
            complete.
        preflight: A function that adds to a plan the problems that the replication status does not show.
        seconds: The duration of each step that has ended.
    """

    policy: RegionPolicy
    to: str
    status: Callable[[Sequence[str]], Picture]
    lease: RegionLease
    report: Callable[[str], None]
    announce: Callable[[str, str], None]
    preflight: Callable[[SwitchPlan], SwitchPlan] = lambda plan: plan
    seconds: dict[Step, float] = field(default_factory=dict)

    def plan(self) -> SwitchPlan:
        """Inspect all regions and plan the failover, without changing anything."""
        started_at = time.monotonic()
        tenure = self.lease.current_tenure()
        is_begun = self.is_lease_taken(tenure)
        approval = self.approval(tenure) if is_begun and tenure else {}
        old_region = str(approval.get("old", "")) or (tenure.region if tenure else self.policy.primary)
        obstacle = "" if is_begun else self.lease.read_fencing_obstacle()
        is_guarded = tenure is not None and not is_begun and not obstacle
        status = self.status(self.policy.names)
        plan = plan_failover(self.policy, status, self.to, old_region, is_guarded=is_guarded, is_begun=is_begun)
        plan = replace(plan, approved_by=self.unfinished_approver(tenure) if tenure else "")
        if is_begun and tenure:  # it resumes with the phrase that has approved it
            assurance = FailoverJournal(self.lease.witness, tenure.epoch).read("stopped")
            plan = replace(plan, phrase=assurance.get("phrase", plan.phrase))
        else:
            plan = require_stopped_primary(self.preflight(plan), obstacle)
        self.end_step(Step.LOOK, started_at)
        return plan

    def unfinished_approver(self, tenure: Tenure) -> str:
        """Return who approved an unfinished failover that has already blocked writes in the old region.

        Return an empty string if there is no such failover.
        """
        if not self.is_lease_taken(tenure) or FailoverJournal(self.lease.witness, tenure.epoch).read("told"):
            return ""
        return str(self.approval(tenure).get("by", ""))

    def run(
        self,
        plan: SwitchPlan,
        candidate: Candidate,
        approved_by: str,
        now: datetime,
        incumbent: IncumbentRegion | None = None,
    ) -> Switch:
        """Run an approved failover plan, or resume an interrupted run.

        `incumbent` is the old primary region, if it is still running. Its writes are then stopped and the replicas
        catch up before they are promoted, so no data is lost.

        Raises:
            HeldError: The plan cannot be run now. Nothing was promoted.
            LeaseHeld: The old primary's lease has not ended yet.
            TransientError: A server is unreachable. Run the failover again.
        """
        return FailoverRun(self, plan, candidate, approved_by, now, incumbent).run_steps()

    def approval(self, tenure: Tenure) -> dict[str, Any]:
        """Return the approval record of the failover that made the target region the primary for `tenure`.

        Return an empty dictionary if there is no such failover.
        """
        approval = FailoverJournal(self.lease.witness, tenure.epoch).read("approved")
        return approval if approval.get("to") == self.to else {}

    def is_lease_taken(self, tenure: Tenure | None) -> bool:
        """Return whether an earlier run has blocked the old region's writes and given the new one the lease."""
        return tenure is not None and tenure.region == self.to and not tenure.is_revoked

    def end_step(self, step: Step, started_at: float) -> None:
        """Record and report a step's duration. `started_at` is a value of `time.monotonic()`."""
        self.seconds[step] = round(time.monotonic() - started_at, 2)
        self.report(f"{step}: {self.seconds[step]:.1f} s")


class FailoverRun:
    """Carries out the steps of a failover that has been approved.

    `run_steps` defines the order of the steps. `Failover.run` documents the arguments and the errors.
    """

    def __init__(
        self,
        failover: Failover,
        plan: SwitchPlan,
        candidate: Candidate,
        approved_by: str,
        now: datetime,
        incumbent: IncumbentRegion | None = None,
    ) -> None:
        if plan.refusals:
            raise errors.HeldError(
                "fail over to",
                failover.to,
                "; ".join(plan.refusals),
                "To see the state of each region, run `tiering regions`.",
            )
        self._failover = failover
        self._plan = plan
        self._candidate = candidate
        self._incumbent = incumbent
        self._to = failover.to
        self._lease = failover.lease
        self._approved_by = approved_by
        self._now = now
        self._journal = FailoverJournal(failover.lease.witness, 0)  # `approve` finds the epoch
        self._drained: Mapping[str, Any] = {}
        self._warnings: list[str] = []
        self._step_began = time.monotonic()
        self._finished: dict[Step, set[str]] = {Step.PROMOTED: set(), Step.VERIFIED: set()}
        self._lock = threading.Lock()

    def run_steps(self) -> Switch:
        """Run all steps of the failover in order, and return its result."""
        self.approve()
        self.fence()
        self.drain()
        for stores in self.promotion_rounds:
            _run_in_parallel({store: partial(self.promote, store) for store in stores})
        for store in self.stores_to_verify:
            self.verify(store)
        return self.announce()

    @property
    def promotion_rounds(self) -> tuple[tuple[str, ...], ...]:
        """The servers to promote, in groups. The groups go in order, and one group's servers in parallel.

        The first database is promoted alone, so that the failover can still be aborted if its promotion is refused.
        Each database that a person must promote is also alone in its group.
        """
        manual = self._candidate.manual
        first, *others = sorted(self._candidate.promote, key=lambda store: store not in manual)
        manual_rounds = [(store,) for store in others if store in manual]
        return ((first,), *manual_rounds, (*(store for store in others if store not in manual), CACHE))

    @property
    def stores_to_verify(self) -> tuple[str, ...]:
        """The names of the databases and buckets that must accept a test write once all are promoted."""
        return tuple(ledger.name for ledger in self._candidate.ledgers)

    def approve(self) -> None:
        """Record the approval. Of two concurrent failovers to different regions, the second is refused."""
        failover = self._failover
        old_region = self._plan.old
        if self._incumbent and not failover.is_lease_taken(self._lease.current_tenure()):
            # Drain once before the fence. A stalled replica is then found, and the slow copying done, while the primary
            # still accepts writes.
            _run_in_parallel(self._incumbent.drain)

        tenure = self._lease.current_tenure()
        if tenure:
            if failover.is_lease_taken(tenure):
                is_as_planned = bool(failover.approval(tenure))
            else:
                is_as_planned = tenure.region == old_region
            if not is_as_planned:
                cause = "the lease has changed since the plan was made. The lease records which region is the primary"
                raise errors.HeldError("fail over to", self._to, cause, "To make a new plan, run the command again.")

        epoch = tenure.epoch if tenure else 0
        if not failover.is_lease_taken(tenure):
            epoch += 1  # the journal belongs to the epoch that this failover will acquire
        self._journal = FailoverJournal(self._lease.witness, epoch)
        approval = {"by": self._approved_by, "to": self._to, "old": old_region, "at": self._now.isoformat()}
        record = self._journal.record_once("approved", lambda: approval | {"has_entries": True})
        if record["to"] != self._to:
            hint = f"Resume that failover with `tiering failover --to {record['to']}`, or add --abort."
            raise errors.HeldError(
                "fail over to", self._to, f"{record['by']} has already approved a failover to {record['to']}", hint
            )
        self._end_step(Step.APPROVED)

    def fence(self) -> None:
        """Make sure that the old primary region accepts no more writes, and take the lease for the new region.

        The old region's lease is revoked first, and the new region takes the lease only after the old one has ended.
        """
        with self._suggest_abort_on_error():
            tenure = self._require_tenure()
            if not self._failover.is_lease_taken(tenure):
                if self._incumbent:
                    self._stop_writes(self._incumbent, tenure)
                else:
                    self._await_fence(tenure)

                # Fencing can take long, and the failover may have been aborted meanwhile.
                self._require_tenure()
                self._lease.take(self._to, self._now, self._journal.epoch)
            for note in self._plan.fence_notes:
                self._failover.report(note)
            self._end_step(Step.FENCED)

    def drain(self) -> None:
        """Record how far each replica has replicated. In a planned failover, first wait until all catch up."""
        with self._suggest_abort_on_error():
            # A resumed run does not drain again, because the replicas may already be promoted.
            if self._incumbent and not self._journal.read("drained"):
                _run_in_parallel(self._incumbent.drain)
            self._drained = self._journal.record_once("drained", self._describe_replicas)
            self._end_step(Step.DRAINED)

    def promote(self, store: str) -> str:
        """Promote one of the servers in `promotion_rounds`.

        Return a warning if the server is Redis and could not be promoted, otherwise an empty string.
        """
        warning = ""
        if store == CACHE:
            warning = self._try_cache_step(partial(self._candidate.cache, self._first_beat()))
        elif store in self.promotion_rounds[0]:
            with self._suggest_abort_on_error():
                self._promote_first(store)
        else:
            self._promote(store)
        self._end_store(Step.PROMOTED, store, {*self._candidate.promote, CACHE})
        return warning

    def verify(self, store: str) -> None:
        """Check that a promoted database or a bucket accepts a write, connecting as applications do."""
        verify_writable(next(ledger for ledger in self._candidate.ledgers if ledger.name == store), self._first_beat())
        self._end_store(Step.VERIFIED, store, set(self.stores_to_verify))

    def announce(self) -> Switch:
        """Record that the new primary is open to applications, and send the notification, once."""
        failover = self._failover
        journal = self._journal
        old_region = self._plan.old
        journal.record_once("open", lambda: {"at": datetime.now(UTC).isoformat()})
        self._end_step(Step.OPEN)
        approver = str(journal.read("approved")["by"])
        is_drained = self._drained.get("is_drained", self._plan.is_planned)
        uncounted = () if is_drained else tuple(self._candidate.promote)
        times = self._drained["reached"]
        replica_times = tuple((store, datetime.fromisoformat(at) if at else None) for store, at in times.items())

        # The notification precedes its record, so a crash in between repeats it instead of losing it.
        if not journal.read("told"):
            approval = f"Approved by {approver}, epoch {journal.epoch}."
            text = f"{approval} Programs in that region use .env.{self._to} as their .env."
            losses = [describe_reached(replica_times, uncounted), describe_uncounted(old_region, uncounted)]
            sentences = filter(None, [text, *losses, *self._warnings])
            failover.announce(f"{self._to} has replaced {old_region}", " ".join(sentences))
            journal.record_once("told", lambda: {"at": datetime.now(UTC).isoformat()})
        if not self._warnings:
            self._try_cache_step(self._candidate.settle)
        self._end_step(Step.TOLD)

        seconds = tuple(failover.seconds.items())
        switch = Switch(self._to, old_region, journal.epoch, approver, replica_times, seconds)
        return replace(switch, warnings=tuple(self._warnings), uncounted=uncounted)

    def _stop_writes(self, incumbent: IncumbentRegion, tenure: Tenure | None) -> None:
        """Block writes in an old primary region that is still running, and revoke its lease."""
        for store, is_done in incumbent.manual.items():
            task = f"Set default_transaction_read_only = on in the server parameters of {store} in {self._plan.old}"
            self._await_person(task, is_done)
        if tenure is not None and not tenure.is_revoked:
            # Revoke before fencing: a guard that can still renew the lease would lift the fences.
            self._lease.revoke(tenure, self._to)
        _run_in_parallel(incumbent.fence)
        if tenure is not None:
            self._lease.confirm_fenced(tenure)

    def _await_fence(self, tenure: Tenure | None) -> None:
        """Wait until an unreachable primary region confirms that its writes are blocked, or its lease expires."""
        old_region = self._plan.old
        while tenure is not None and not (tenure.is_over or self._failover.is_lease_taken(tenure)):
            if not tenure.is_revoked:
                self._lease.revoke(tenure, self._to)
                self._failover.report(f"waiting until {tenure.region} is fenced or its lease expires")
            time.sleep(RETRY_SECONDS)
            tenure = self._require_tenure()

        if obstacle := self._lease.read_fencing_obstacle():
            if not self._plan.fencing_obstacle:
                raise errors.HeldError(
                    "fence", old_region, obstacle, "Stop the servers of that region, then run the command again."
                )
            self._journal.record_once("stopped", lambda: {"by": self._approved_by, "phrase": self._plan.phrase})
            self._failover.report(f"{old_region} counts as fenced only because {self._approved_by} says it is stopped")

        # An expired lease does not prove that the guard has fenced its region, so the servers are checked too.
        if refusals := split_brain_refusals(self._failover.status([old_region]), old_region):
            raise errors.HeldError(
                "fence", old_region, refusals[0], "After you have stopped those servers, run the command again."
            )

    def _require_tenure(self) -> Tenure | None:
        """Return the current term of the primary-region lease, checking that it is the one this failover expects.

        That is either the old region's term, which this failover is about to end, or the term that this failover has
        begun. Raises HeldError if the failover was aborted, or if something else has transferred the lease.
        """
        tenure = self._lease.current_tenure(self._to)
        self._journal.require_active()
        expected_epoch = self._journal.epoch
        if not self._failover.is_lease_taken(tenure):
            expected_epoch -= 1
        if tenure and tenure.epoch != expected_epoch:
            raise errors.HeldError(
                "fail over to",
                self._to,
                "the lease has changed since the plan was made. The lease records which region is the primary",
                "To make a new plan, run the command again.",
            )
        return tenure

    def _promote_first(self, store: str) -> None:
        """Promote the first database, recording the request and its result so that an abort can see them."""
        run = secrets.token_hex(8)
        is_manual = store in self._candidate.manual
        self._require_tenure()

        # The entry precedes the request. Either an abort sees the entry, or this append fails because of the abort.
        self._journal.append(JournalEntry(PromotionEvent.ASKED if is_manual else PromotionEvent.REQUESTED, run, store))
        try:
            self._promote(store)
        except NotPromoted:
            # Only a definite refusal closes the request. After any other error, or once a person was asked, the
            # promotion may still happen.
            if not is_manual:
                self._journal.append(JournalEntry(PromotionEvent.REFUSED, run, store))
            raise
        self._journal.append(JournalEntry(PromotionEvent.PROMOTED, run, store))

    def _promote(self, store: str) -> None:
        if is_done := self._candidate.manual.get(store):
            self._await_person(f"Promote {store} in {self._to} with its provider's tools", is_done)
        self._candidate.promote[store]()
        if fork := self._drained.get("forks", {}).get(store):
            self._candidate.start_timeline(store, fork)

    def _await_person(self, task: str, is_done: Callable[[], bool]) -> None:
        """Ask the operator to do a manual task unless it is already done, and wait for it without a time limit."""
        is_asked = False
        while True:
            with suppress(errors.TransientError):  # the server may restart
                self._journal.require_active()
                if is_done():
                    return
                if not is_asked:
                    self._failover.report(f"ACTION: {task} now. The failover continues when that has taken effect.")
                    is_asked = True
            activity.record_store_call()  # a flow run's watchdog must not take this wait for a hang
            time.sleep(RETRY_SECONDS)

    def _try_cache_step(self, action: Callable[[], None]) -> str:
        try:
            action()
        except errors.TieringError as exc:
            warning = f"The cache was not promoted ({exc.cause}). When it is repaired, run the failover again."
            self._warnings.append(warning)
            self._failover.report(warning)
            return warning
        return ""

    @contextmanager
    def _suggest_abort_on_error(self) -> Iterator[None]:
        try:
            yield
        except errors.TieringError, KeyboardInterrupt:
            hint = (
                f"To continue, run this command again. To cancel the failover, run `tiering failover --to {self._to} "
                "--abort`."
            )
            self._failover.report(f"Writes may be stopped. {hint}")
            raise

    def _describe_replicas(self) -> dict[str, Any]:
        forks = {} if self._incumbent else self._candidate.plan_forks()
        is_drained = self._incumbent is not None
        return {"at": self._now.isoformat(), "reached": self._replica_times(), "forks": forks, "is_drained": is_drained}

    def _replica_times(self) -> dict[str, str | None]:
        copies = self._failover.status([self._to]).of(self._to).copies
        return {copy.store: copy.reached.isoformat() if copy.reached else None for copy in copies}

    def _first_beat(self) -> Beat:
        return first_beat(f"{FAILOVER_CHAIN_PREFIX}{self._journal.epoch}", _new_chain_start(self._drained))

    def _end_store(self, step: Step, store: str, stores: set[str]) -> None:
        """Record that `store` has finished a step, and end the step if all of `stores` have now finished it."""
        with self._lock:
            self._finished[step].add(store)
            if self._finished[step] == stores:
                self._end_step(step)

    def _end_step(self, step: Step) -> None:
        started_at = self._step_began
        self._step_began = time.monotonic()
        self._failover.end_step(step, started_at)


def _run_in_parallel(actions: Mapping[str, Callable[[], object]]) -> None:
    """Run the actions, one per server, in parallel. All have finished when this returns or raises."""
    if actions:
        with ThreadPoolExecutor(len(actions), "switch") as pool:
            for future in [pool.submit(action) for action in actions.values()]:
                future.result()


def _new_chain_start(drain_record: Mapping[str, Any]) -> datetime:
    """Choose the time of the first heartbeat that is written in the new primary region.

    The time is later than all replicated heartbeats, and is the same if the failover is run again.
    """
    times = [datetime.fromisoformat(at) for at in (drain_record["at"], *drain_record["reached"].values()) if at]
    return max(times).replace(microsecond=0) + timedelta(seconds=1)


def open_failover(
    settings: Settings, policy: RegionPolicy, to: str, report: Callable[[str], None], ttl: timedelta = TTL
) -> Failover:
    """Create the `Failover` to the region `to` from the settings, without starting it.

    Raises:
        SettingsError: The witness bucket, which records the primary region, is not configured.
    """
    lease = open_lease(policy, regions := load_all_region_settings(settings, policy), ttl)
    if lease is None:
        hint = f"Set TIERING_S3_* and TIERING_WITNESS_BUCKET in .env.{policy.witness} (docs/optional/regions.md)."
        raise errors.SettingsError(
            "fail over to",
            to,
            f"the witness {policy.witness} is not configured. The witness is the region whose bucket records which "
            "region is the primary",
            hint,
        )

    def announce(title: str, text: str) -> None:
        send_notification(settings.notify_urls, Notice(title, text, is_good=True))
        report(f"{title}. {text}")

    status = partial(collect_status, settings, policy)
    preflight = partial(complete_plan, regions, lease)
    return Failover(policy, to, status, lease, report, announce, preflight)


def plan_switch(
    settings: Settings, policy: RegionPolicy, to: str | None, report: Callable[[str], None]
) -> tuple[Failover, SwitchPlan]:
    """Plan a failover to the region `to`, or back to the policy's primary region if `to` is not given.

    The plan for going back (a failback) is refused if it could lose data.
    """
    failover = open_failover(settings, policy, to or policy.primary, report)
    plan = failover.plan()
    return failover, plan if to else refuse_if_lossy(plan)


def run_switch(settings: Settings, failover: Failover, plan: SwitchPlan, approved_by: str, confirm: str) -> Switch:
    """Run a failover plan that was approved with its confirmation phrase.

    If the old primary is still running, it hands over without losing data. At the end, while applications are already
    served, Tiering's metadata is corrected to match the data that reached the new region.

    Raises:
        HeldError: The plan is not approved, or cannot be run now.
        TransientError: A server is unreachable. Calling this function again resumes the failover.
    """
    with open_switch(settings, failover, plan, approved_by, confirm) as run:
        result = run.run_steps()
    reconciled = reconcile_region(settings, failover.policy, failover.to, result.approved_by, failover.report)
    return replace(result, reconciled=reconciled)


@contextmanager
def open_switch(
    settings: Settings, failover: Failover, plan: SwitchPlan, approved_by: str, confirm: str
) -> Iterator[FailoverRun]:
    """Check that a failover plan is approved, connect to both regions, and yield the steps to run.

    Raises the same errors as `run_switch`.
    """
    policy = failover.policy
    to = failover.to
    if not plan.refusals and (not approved_by or confirm != plan.phrase):
        hint = f"Add --approve NAME --confirm {plan.phrase!r}."
        if not plan.is_sure:
            hint += f" {plan.old} has no guard that can fence it: make sure that its servers are off and stay off."
        raise errors.HeldError("fail over to", to, "the failover is not approved", hint)
    with ExitStack() as exit_stack:
        candidate = exit_stack.enter_context(open_candidate(settings, policy, to, is_planned=plan.is_planned))
        is_up = plan.is_planned and not plan.refusals
        incumbent = exit_stack.enter_context(open_incumbent(settings, policy, plan.old, to)) if is_up else None
        yield FailoverRun(failover, plan, candidate, approved_by, datetime.now(UTC), incumbent)


@contextmanager
def open_approved_switch(
    settings: Settings, plan: SwitchPlan, approved_by: str, owner: str, report: Callable[[str], None]
) -> Iterator[FailoverRun]:
    """Yield the steps of a failover for a Prefect flow run that has waited for its plan to be approved.

    The failover is planned again first, and no other flow run can fail over at the same time.
    """
    failover = open_failover(settings, read_region_policy(settings.policies), plan.to, report)
    with exclude_other_runs(failover, owner):
        fresh_plan = failover.plan()
        if plan.is_planned:  # it was approved as a switchover, which loses nothing
            fresh_plan = refuse_if_lossy(fresh_plan)
        with open_switch(settings, failover, fresh_plan, approved_by, plan.phrase) as run:
            yield run


def exclude_other_runs(failover: Failover, owner: str) -> AbstractContextManager[BackupLease]:
    """Hold a lock in the witness bucket, so that only one Prefect flow run fails over at a time.

    The lock expires when its holder dies. `tiering failover` and `tiering guard` do not take the lock, because they
    must be able to resume a failover whose process hangs.

    Raises:
        LeaseHeld: Another flow run is failing over.
    """
    witness = failover.lease.witness
    now = datetime.now(UTC)
    return hold_lease(witness, RUN_LEASE, owner, now, RUN_LEASE_EXPIRES_AFTER, awaits_expiry=True)
