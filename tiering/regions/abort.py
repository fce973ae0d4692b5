"""Cancel a failover that has not promoted any database yet, so that the old region stays the primary.

1. Record the abort in the failover's progress log. From then on, no run of that failover requests a promotion.
2. Give the lease, which decides which region is the primary, back to the old region in a single write.
3. Allow writes to the old region's databases again.

Each step is idempotent, and writes are allowed only after the earlier steps, so a killed abort is simply run again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from tiering import errors
from tiering.model.regions import AbortPlan
from tiering.regions.candidate import RETRY_SECONDS, retry_on_conflict
from tiering.regions.config import load_all_region_settings, read_region_policy
from tiering.regions.failover import Failover, open_failover
from tiering.regions.journal import FailoverJournal
from tiering.regions.lease import Tenure
from tiering.regions.plan.abort import JournalEntry, PromotionEvent, is_aborted, plan_abort
from tiering.regions.plan.status import DATABASES
from tiering.regions.servers import open_fences
from tiering.regions.stores.fence import WriteFence
from tiering.settings import Settings
from tiering.upgrade.readers.failover_journal import find_unrecorded_event

_OPERATION = "abort the failover to"


@dataclass(frozen=True, slots=True)
class FailoverAbort:
    """Cancels the latest failover to a region, so that the old region stays the primary."""

    failover: Failover

    def plan(self) -> AbortPlan:
        """Work out whether the failover can be aborted, without changing anything.

        Raises:
            HeldError: No failover to the target region is in progress.
        """
        journal = self._find_journal()
        return self._plan(journal, journal.entries())

    def run(self, plan: AbortPlan, fences: Sequence[WriteFence], approved_by: str, confirm: str, now: datetime) -> None:
        """Abort the failover, and allow writes in the old region again by lifting its `fences`.

        Raises:
            HeldError: The abort is not approved, or a database was promoted or may still be promoted.
            LeaseHeld: Another failover has started.
            TransientError: A server is unreachable. Run the abort again.
        """
        lease = self.failover.lease
        journal = FailoverJournal(self.failover.lease.witness, plan.epoch)
        lease.require_exclusive()

        # The append fails if the failover has added an entry since the read, such as a promotion request. The abort is
        # then planned and checked again.
        while True:
            plan = self._plan(journal, entries := journal.entries())
            _require_approved(plan, approved_by, confirm)
            if is_aborted(entries) or journal.append_after(entries, JournalEntry(PromotionEvent.ABORTED, approved_by)):
                break

        # A requested promotion may still take effect. Wait until that region is fenced, and check again.
        if plan.pending:
            self._await_fencing(plan)
            _require_approved(self._plan(journal, journal.entries()), approved_by, confirm)

        tenure = lease.hand_back(plan.epoch, plan.old, now)
        for fence in fences:
            self._lift_fence(fence, tenure)
        text = f"Approved by {approved_by}. {plan.old} is the primary, epoch {tenure.epoch}."
        self.failover.announce(f"The failover to {plan.to} was aborted", text)

    def _find_journal(self) -> FailoverJournal:
        """Find the progress log of the latest failover to the target region.

        That failover may be about to take the lease, may hold it, or may have been aborted already.
        """
        lease = self.failover.lease
        target = self.failover.to
        tenure = lease.current_tenure()
        epoch = tenure.epoch if tenure else 0
        holder = tenure.region if tenure else ""
        next_journal = FailoverJournal(lease.witness, epoch + 1)
        journal = FailoverJournal(lease.witness, epoch)
        last_journal = FailoverJournal(lease.witness, epoch - 1)
        if next_journal.read("approved").get("to") == target:
            return next_journal
        if journal.read("approved").get("to") == target == holder:
            return journal
        if last_journal.read("approved").get("to") == target and is_aborted(last_journal.entries()):
            return last_journal
        raise errors.HeldError(
            _OPERATION,
            target,
            "no failover to this region is in progress",
            "To see which region is the primary, run `tiering regions`.",
        )

    def _plan(self, journal: FailoverJournal, entries: list[JournalEntry]) -> AbortPlan:
        approval = journal.read("approved")
        target = self.failover.to
        status = self.failover.status(self.failover.policy.names)
        for region in {target, approval["old"]} - {region.name for region in status.regions}:
            raise errors.SettingsError(
                _OPERATION,
                target,
                f"{region} is not configured",
                f"Create .env.{region} with the settings of that region.",
            )

        if unrecorded := find_unrecorded_event(approval, is_open=bool(journal.read("open"))):
            event = PromotionEvent(unrecorded)
            stores = [copy.store for copy in status.of(target).copies if copy.store.startswith(DATABASES)]
            entries = [*entries, *(JournalEntry(event, "", store) for store in stores)]
        return plan_abort(entries, status, target, approval["old"], journal.epoch)

    def _await_fencing(self, plan: AbortPlan) -> None:
        """Wait until the target region, which may have been promoted, can no longer accept writes.

        The region is treated like a lost primary: its lease is revoked, and then it either confirms that its writes are
        blocked, or the lease expires.
        """
        lease = self.failover.lease
        if (tenure := lease.current_tenure()) and tenure.epoch == plan.epoch:
            lease.revoke(tenure, plan.old)
            self.failover.report(f"waiting until {plan.to} is fenced or its lease expires")
        while (tenure := lease.current_tenure(plan.old)) and tenure.epoch == plan.epoch and not tenure.is_over:
            time.sleep(RETRY_SECONDS)

    def _lift_fence(self, fence: WriteFence, tenure: Tenure) -> None:
        def confirm() -> None:
            self.failover.lease.renew(tenure)

        if fence.name.startswith(DATABASES):
            retry_on_conflict(lambda: fence.allow_writes(confirm))
        else:
            with suppress(errors.TieringError):  # the cache's pause expires by itself
                fence.allow_writes(confirm)


def abort_failover(
    settings: Settings, to: str, approved_by: str, confirm: str, report: Callable[[str], None], *, dry_run: bool
) -> AbortPlan:
    """Abort the failover to the region `to`, or the failback to the policy's primary region if `to` is empty."""
    policy = read_region_policy(settings.policies)
    abort = FailoverAbort(open_failover(settings, policy, to or policy.primary, report))
    plan = abort.plan()
    if not dry_run:
        fences = open_fences(load_all_region_settings(settings, policy), plan.old)
        abort.run(plan, fences, approved_by, confirm, datetime.now(UTC))
    return plan


def _require_approved(plan: AbortPlan, approved_by: str, confirm: str) -> None:
    if plan.refusals:
        raise errors.HeldError(_OPERATION, plan.to, "; ".join(plan.refusals), "See docs/runbooks/stuck-failover.md.")
    if not approved_by or confirm != plan.phrase:
        hint = f"{plan.outlook} Add --approve NAME --confirm {plan.phrase!r}."
        raise errors.HeldError(_OPERATION, plan.to, "the abort is not approved", hint)
