"""Decide whether a region may become the primary in a failover, and which data the failover would lose."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from tiering.model.regions import FENCED, READ_ONLY, Copy, Picture, RegionPolicy, Role, SwitchPlan
from tiering.regions.plan.status import DATABASES


def plan_failover(
    policy: RegionPolicy, status: Picture, to: str, old: str, *, is_guarded: bool, is_begun: bool = False
) -> SwitchPlan:
    """Plan a failover from the replication status of all regions.

    Args:
        policy: The `regions:` section of the policy file.
        status: The current replication status of all regions.
        to: The region to promote.
        old: The current primary region.
        is_guarded: Whether `tiering guard` runs in the old region, and will block writes there when its lease is
            revoked.
        is_begun: Whether an earlier run has already blocked writes in the old region. The state of the servers then no
            longer prevents the failover from resuming.
    """
    copies = _region_copies(status, to)
    databases = [copy for copy in copies if copy.store.startswith(DATABASES)]
    refusals = []
    if to not in (policy.primary, *policy.backups):
        refusals.append(f"{to} is not a region of the policy: {', '.join((policy.primary, *policy.backups))}")
    elif to == old:
        refusals.append(f"{to} is the primary")
    elif not databases:
        refusals.append(f"the stores of {to} are not configured: create .env.{to}")
    if not is_begun:
        refusals += [f"{copy.store}: {copy.why_not}" for copy in databases if copy.why_not]
        if to != old and any(copy.why_not in (FENCED, READ_ONLY) for copy in databases):
            refusals.append("turn the former primary into a replica first (docs/optional/regions.md#failback)")

    reached = tuple((copy.store, copy.reached) for copy in copies)
    is_planned = _is_region_up(status, old)
    # Neither a switchover nor a guard will fence the old region, so its databases must already reject writes.
    if not (is_planned or is_guarded or is_begun):
        refusals += split_brain_refusals(status, old)

    lost_copies = [copy for copy in _region_copies(status, old) if copy.role is Role.SILENT]
    silent = tuple(f"{copy.store}: {copy.why_not}" for copy in lost_copies if not copy.is_cache)
    caches = [copy for copy in (*copies, *(lost_copies if is_planned else ())) if copy.is_cache and copy.why_not]
    warnings = tuple(f"{copy.region}, {copy.store}: {copy.why_not}" for copy in caches)
    phrase = f"{to} replaces {old}"
    return SwitchPlan(to, old, reached, tuple(refusals), is_guarded, phrase, is_planned, "", silent, warnings)


def require_stopped_primary(plan: SwitchPlan, fencing_obstacle: str) -> SwitchPlan:
    """Make the approver confirm that the old region is stopped, if its writes cannot be blocked automatically.

    The confirmation becomes part of the phrase that the approver has to type.
    """
    if plan.is_planned or not fencing_obstacle:
        return plan
    phrase = f"{plan.old} is stopped and {plan.to} replaces it"
    return replace(plan, phrase=phrase, fencing_obstacle=fencing_obstacle)


def refuse_if_lossy(plan: SwitchPlan) -> SwitchPlan:
    """Mark a failover plan as refused if it may lose data, unless that failover has already started."""
    if plan.is_planned or plan.approved_by or plan.refusals:
        return plan
    cause = "; ".join(plan.silent) or "its stores are not configured"
    refusal = (
        f"{plan.old} is not fully reachable ({cause}). To switch anyway and accept data loss, run `tiering failover "
        f"--to {plan.to}`"
    )
    return replace(plan, refusals=(refusal,))


def _region_copies(status: Picture, region: str) -> tuple[Copy, ...]:
    return next((entry.copies for entry in status.regions if entry.name == region), ())


def choose_successor(policy: RegionPolicy, old: str) -> str:
    """Return the only region that may take over from `old` automatically: the first other one in the policy."""
    return next(name for name in (policy.primary, *policy.backups) if name != old)


def automatic_refusals(policy: RegionPolicy, plan: SwitchPlan, silent_since: datetime) -> list[str]:
    """List the reasons why a failover must not start automatically.

    The reasons are the plan's own refusals, steps that need a person, and replicas that lag more than the policy
    allows.
    """
    tasks = [f"promote {store}" for store in plan.manual]
    if not plan.is_sure:
        tasks.append(f"stop {plan.old}")
    return [*plan.refusals, *(f"a person has to {task}" for task in tasks)] or [
        f"{store} was behind by more than {policy.lag.total_seconds():.0f} s when {plan.old} last renewed its lease"
        for store, reached in plan.reached
        if store.startswith(DATABASES) and (reached is None or silent_since - reached > policy.lag)
    ]


def _is_region_up(status: Picture, region: str) -> bool:
    """Return whether a region's databases and buckets are reachable, so that it can hand over without loss."""
    roles = {copy.role for copy in _region_copies(status, region) if not copy.is_cache}
    return bool(roles) and Role.SILENT not in roles


def split_brain_refusals(status: Picture, region: str) -> list[str]:
    """Return a refusal if a database of the region accepts writes: promoting another would cause split-brain."""
    copies = _region_copies(status, region)
    writers = [copy.store for copy in copies if copy.role is Role.PRIMARY and copy.store.startswith(DATABASES)]
    return [f"{region} still accepts writes: {', '.join(writers)}: stop its servers first"] if writers else []
