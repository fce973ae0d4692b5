"""Let another region take over: LOOK, APPROVED, FENCED, DRAINED, PROMOTED, VERIFIED, OPEN, TOLD.

Every step may be killed and done again, also by somebody else: what was done shows in the stores, and what they cannot
tell any more is written once into the witness bucket, under `failover/<epoch>/`. Nobody is promoted before the former
primary's lease is over and its databases take no writes.

Does not: need Prefect, or anything of the region that was lost.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any

from tiering import errors
from tiering.backup.plan.heartbeat import first_beat
from tiering.model.recovery import Beat
from tiering.model.regions import Picture, RegionPolicy, Step, Switch, SwitchPlan
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.plan.failover import plan_failover, still_writing
from tiering.stores.epochs import Records
from tiering.stores.limits import parse_json
from tiering.stores.servers.heartbeat import BeatLedger

PLACE = "failover/"
AGAIN_SECONDS = 0.5
NEWEST = 60
TRIES = 60
"""A cluster needs a moment to agree on its new masters."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """The stores of the region that takes over.

    Attributes:
        promote: lets each take writes; may be called again.
        ledgers: where each keeps heartbeats, as its applications reach it.
        settle: does what can wait until applications are served.
    """

    promote: Mapping[str, Callable[[], None]]
    ledgers: Sequence[BeatLedger]
    settle: Callable[[], None] = lambda: None


@dataclass(frozen=True, slots=True)
class Incumbent:
    """The region that takes writes until now, as far as it lives.

    Attributes:
        ahead: copies what takes long, while applications still write.
        hold: lets nobody write to a store any more; may be called again.
        drain: waits until the copy of a store has everything.
    """

    ahead: Callable[[], None]
    hold: Mapping[str, Callable[[], None]]
    drain: Mapping[str, Callable[[], None]]


@dataclass
class Failover:
    """One failover, from the look to the telling.

    Args:
        policy: which regions there are.
        to: the one that is to take over.
        look: takes a picture of the named regions; a silent one costs seconds.
        lease: says who is the primary.
        records: of the witness bucket.
        tell: told of each step as it is done.
        announce: tells people, with a title and a text, that it is done; once.
    """

    policy: RegionPolicy
    to: str
    look: Callable[[Sequence[str]], Picture]
    lease: RegionLease
    records: Records
    tell: Callable[[str], None]
    announce: Callable[[str, str], None]
    _seconds: dict[Step, float] = field(default_factory=dict)

    def plan(self) -> SwitchPlan:
        """Look, and judge; nothing is changed."""
        with self._step(Step.LOOK):
            tenure = self.lease.look()
            is_begun = self._is_taken(tenure)
            approved = self._read(tenure.epoch, "approved") if is_begun and tenure else {}
            old = str(approved.get("old", "")) or (tenure.region if tenure else self.policy.primary)
            is_guarded = tenure is not None and not is_begun
            picture = self.look(self.policy.names)
            plan = plan_failover(self.policy, picture, self.to, old, is_guarded=is_guarded, is_begun=is_begun)
            return replace(plan, approved_by=self.begun_by(tenure) if tenure else "")

    def begun_by(self, tenure: Tenure) -> str:
        """Say who approved a failover that has fenced the old region and is not at its end; empty: there is none."""
        if not self._is_taken(tenure) or self._read(tenure.epoch, "told"):
            return ""
        return str(self._read(tenure.epoch, "approved").get("by", ""))

    def run(
        self,
        plan: SwitchPlan,
        candidate: Candidate,
        approved_by: str,
        now: datetime,
        incumbent: Incumbent | None = None,
    ) -> Switch:
        """Do what was planned and approved, from wherever an earlier run was ended.

        With an `incumbent`, the region that is replaced, nothing is lost: it is stopped, and copied to its end.

        Raises:
            HeldError: it cannot be done now; nothing was promoted.
            LeaseHeld: the former primary's lease is not over.
            TransientError: a store did not answer; run it again.
        """
        if plan.refusals:
            raise errors.HeldError("fail over to", self.to, "; ".join(plan.refusals), "`tiering regions` shows all.")
        with self._step(Step.APPROVED):
            self._approve(plan, approved_by, now)
            if incumbent:
                incumbent.ahead()
        with self._step(Step.FENCED):
            epoch = self._fence(plan, now, incumbent)
        with self._step(Step.DRAINED):
            if incumbent and not self._read(epoch, "drained"):
                _side_by_side(incumbent.drain)
            drained = self._note(epoch, "drained", lambda: {"at": now.isoformat(), "reached": self._reached()})
        with self._step(Step.PROMOTED):
            _side_by_side(candidate.promote)
        with self._step(Step.VERIFIED):
            chain = first_beat(f"region-{epoch}", _after(drained))
            for ledger in candidate.ledgers:
                _write_and_read(ledger, chain)
        with self._step(Step.OPEN):
            self._note(epoch, "open", lambda: {"at": datetime.now(UTC).isoformat()})
        by = str(self._read(epoch, "approved")["by"])
        with self._step(Step.TOLD):
            if not self._read(epoch, "told"):
                words = f"Approved by {by}, epoch {epoch}. Programs there use .env.{self.to} as their .env."
                self.announce(f"{self.to} has replaced {plan.old}", words)
                self._note(epoch, "told", lambda: {"at": datetime.now(UTC).isoformat()})
            candidate.settle()
        reached = tuple((store, datetime.fromisoformat(at) if at else None) for store, at in drained["reached"].items())
        return Switch(self.to, plan.old, epoch, by, reached, tuple(self._seconds.items()))

    def _is_taken(self, tenure: Tenure | None) -> bool:
        """Tell whether an earlier run had fenced the old region, and made this one the primary."""
        return tenure is not None and tenure.region == self.to and not tenure.is_ended

    def _approve(self, plan: SwitchPlan, approved_by: str, now: datetime) -> None:
        """Write down who approved; of two regions that are to take over, one is refused."""
        tenure = self.lease.look()
        if self._is_taken(tenure):
            return
        epoch = tenure.epoch + 1 if tenure else 1
        words = {"by": approved_by, "to": self.to, "old": plan.old, "at": now.isoformat()}
        if (known := self._note(epoch, "approved", lambda: words))["to"] != self.to:
            hint = f"Carry that on: `tiering failover --to {known['to']}`."
            raise errors.HeldError("fail over to", self.to, f"{known['by']} approved {known['to']}", hint)

    def _fence(self, plan: SwitchPlan, now: datetime, incumbent: Incumbent | None) -> int:
        """End the former primary's lease, wait until it is over, see that it is silent, and take the next."""
        tenure = self.lease.look(self.to)
        if tenure is not None and self._is_taken(tenure):
            return tenure.epoch
        if incumbent:
            if tenure is not None and not tenure.is_ended:
                self.lease.end(tenure, self.to)  # before: its guard would else lift what is laid here
            _side_by_side(incumbent.hold)
            if tenure is not None:
                self.lease.say_fenced(tenure)
            return self.lease.take(self.to, now).epoch
        while tenure is not None and not tenure.is_over:
            if not tenure.is_ended:
                self.lease.end(tenure, self.to)
                self.tell(f"waiting until {tenure.region} has stopped, or its lease is over")
            time.sleep(AGAIN_SECONDS)
            tenure = self.lease.look(self.to)
        if writing := still_writing(self.look([plan.old]), plan.old):
            raise errors.HeldError("fence", plan.old, writing[0], "Then run this again.")
        return self.lease.take(self.to, now).epoch

    def _reached(self) -> dict[str, str | None]:
        copies = self.look([self.to]).of(self.to).copies
        return {copy.store: copy.reached.isoformat() if copy.reached else None for copy in copies}

    def _note(self, epoch: int, name: str, words: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Write something down once; return what stands there, be it from an earlier run."""
        if known := self._read(epoch, name):
            return known
        with suppress(errors.AlreadyExists):  # somebody else was faster: what he wrote counts
            self.records.put(f"{PLACE}{epoch:010d}/{name}", json.dumps(words()).encode())
        return self._read(epoch, name)

    def _read(self, epoch: int, name: str) -> dict[str, Any]:
        place = f"{PLACE}{epoch:010d}/{name}"
        try:
            found = parse_json(self.records.read(place), "read", place)
        except errors.NotFound:
            return {}
        return found if isinstance(found, dict) else {}

    @contextmanager
    def _step(self, step: Step) -> Iterator[None]:
        began = time.monotonic()
        yield
        self._seconds[step] = round(time.monotonic() - began, 2)
        self.tell(f"{step}: {self._seconds[step]:.1f} s")


def _side_by_side(actions: Mapping[str, Callable[[], None]]) -> None:
    """Do something to every store at the same time; all are done, or tried, when it returns or raises."""
    if actions:
        with ThreadPoolExecutor(len(actions), "switch") as pool:
            for done in [pool.submit(action) for action in actions.values()]:
                done.result()


def _after(drained: Mapping[str, Any]) -> datetime:
    """Choose when the new chain begins: the same in every run, and behind all that arrived, whatever the clocks say."""
    known = [datetime.fromisoformat(at) for at in (drained["at"], *drained["reached"].values()) if at]
    return max(known).replace(microsecond=0) + timedelta(seconds=1)


def _write_and_read(ledger: BeatLedger, beat: Beat) -> None:
    """Begin a new chain of heartbeats in a store, and read it back: the proof that it takes writes.

    Raises:
        VerificationError: it answers, and has not what was written.
    """
    for attempt in range(TRIES):
        try:
            ledger.append([beat])
            if beat in ledger.read(NEWEST):
                return
        except errors.TransientError:
            if attempt == TRIES - 1:
                raise
        time.sleep(AGAIN_SECONDS)
    hint = "Applications must not be sent there. Look at its log, then run this again."
    raise errors.VerificationError("write to", ledger.name, "what was written is not there", hint)
