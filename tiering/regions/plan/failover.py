"""Decide whether a region may take over, and what a person has to write for it."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from tiering.model.regions import Copy, Picture, RegionPolicy, Role, SwitchPlan
from tiering.regions.plan.status import DATABASES


def plan_failover(
    policy: RegionPolicy, picture: Picture, to: str, old: str, *, is_guarded: bool, is_begun: bool = False
) -> SwitchPlan:
    """Judge a failover by the picture of all regions.

    Args:
        policy: which regions there are.
        picture: of now.
        to: the region that is to take over.
        old: the primary until now.
        is_guarded: a guard holds the lease for the old region, and stops its servers when that is ended.
        is_begun: an earlier run has fenced the old region: what its stores are by now keeps nobody from going on.
    """
    copies = _copies(picture, to)
    databases = [copy for copy in copies if copy.store.startswith(DATABASES)]
    refusals = []
    if to not in (policy.primary, *policy.backups):
        refusals.append(f"{to} is no region of the policy: {', '.join((policy.primary, *policy.backups))}")
    elif to == old:
        refusals.append(f"{to} is the primary")
    elif not databases:
        refusals.append(f"nobody says where the stores of {to} are: write .env.{to}")
    if not is_begun:
        refusals += [f"{copy.store}: {copy.why_not}" for copy in databases if copy.why_not]
    reached = tuple((copy.store, copy.reached) for copy in copies)
    is_planned = _answers(picture, old)
    if not (is_planned or is_guarded or is_begun):
        refusals += still_writing(picture, old)
    silent = tuple(f"{copy.store}: {copy.why_not}" for copy in _copies(picture, old) if copy.role is Role.SILENT)
    return SwitchPlan(to, old, reached, tuple(refusals), is_guarded, f"{to} replaces {old}", is_planned, silent=silent)


def without_loss(plan: SwitchPlan) -> SwitchPlan:
    """Refuse a plan that may lose something, for a person who was promised that nothing is. What was begun goes on."""
    if plan.is_planned or plan.approved_by or plan.refusals:
        return plan
    cause = "; ".join(plan.silent) or "nobody says where its stores are"
    refusal = f"{plan.old} cannot hand everything over ({cause}): `tiering failover --to {plan.to}` accepts a loss"
    return replace(plan, refusals=(refusal,))


def _copies(picture: Picture, region: str) -> tuple[Copy, ...]:
    return next((one.copies for one in picture.regions if one.name == region), ())


def choose_successor(policy: RegionPolicy, old: str) -> str:
    """Name the one region that may take over without a person."""
    return next(name for name in (policy.primary, *policy.backups) if name != old)


def judge_automatic(policy: RegionPolicy, plan: SwitchPlan, silent_since: datetime) -> list[str]:
    """Say why a failover is left to a person: it is refused, or would lose more than the policy's lag."""
    return list(plan.refusals) or [
        f"{store} was behind by more than {policy.lag.total_seconds():.0f} s when {plan.old} fell silent"
        for store, reached in plan.reached
        if store.startswith(DATABASES) and (reached is None or silent_since - reached > policy.lag)
    ]


def _answers(picture: Picture, region: str) -> bool:
    """Tell whether a region lives: then its writers can be stopped, and its copies get everything."""
    roles = {copy.role for copy in _copies(picture, region)}
    return bool(roles) and Role.SILENT not in roles


def still_writing(picture: Picture, region: str) -> list[str]:
    """Name the databases of a region that take writes: nobody may be promoted beside them."""
    copies = _copies(picture, region)
    writing = [copy.store for copy in copies if copy.role is Role.PRIMARY and copy.store.startswith(DATABASES)]
    return [f"{region} still takes writes: {', '.join(writing)}: stop its servers first"] if writing else []
