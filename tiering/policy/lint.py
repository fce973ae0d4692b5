"""The checks that only `tiering policies lint` and `tiering doctor` make.

They find what is valid but cannot be meant. The parser accepts such a policy, so that a file that loaded with an
earlier release still runs. To add a check, write a function like `_movement` and list it in `CHECKS`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from tiering.model import Dataset, Policies
from tiering.policy.coverage import find_mismatches
from tiering.policy.deployments import check_schedules, derive_deployments
from tiering.policy.kinds import row_datasets


class LintSeverity(StrEnum):
    """A problem makes `lint` and `doctor` exit with 3. A warning is only reported."""

    PROBLEM = "problem"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class LintFinding:
    """One result of a check.

    Attributes:
        key: its position in the policy file, such as `datasets.readings`.
        code: a stable name for scripts, such as `nothing_moves`.
    """

    severity: LintSeverity
    key: str
    code: str
    text: str
    remedy: str


@dataclass(frozen=True, slots=True)
class PolicyFile:
    """A policy file that the parser has accepted: its path, its text and the parser's result."""

    file: str
    text: str
    policies: Policies


Check = Callable[[PolicyFile], Iterable[LintFinding]]


def lint(policy: PolicyFile, more: Iterable[Check] = ()) -> list[LintFinding]:
    """Run every check, and return the problems before the warnings."""
    found = [finding for check in (*CHECKS, *more) for finding in check(policy)]
    return sorted(found, key=lambda finding: finding.severity is not LintSeverity.PROBLEM)


def _movement(policy: PolicyFile) -> Iterator[LintFinding]:
    """Report the datasets that can never leave the hot tier, and a policy under which nothing can."""
    datasets = policy.policies.datasets
    tiered = [dataset for dataset in datasets if dataset.is_tiered]
    stuck = [dataset for dataset in row_datasets(policy.policies) if not dataset.policy.hot_age]
    yield from map(_stays_hot, stuck)
    if len(stuck) < len(tiered):
        return
    if not datasets:
        cause, remedy = "there is no dataset", "Add one under `datasets:` (docs/guides/own-policy.md)."
    elif not tiered:
        cause, remedy = "every dataset is `state` or `declared`", "Remove `state:` from a dataset, or add another."
    else:
        cause, remedy = "no dataset has hot_to_warm or warm_to_cold", "Set one: the other stages come after them."
    yield LintFinding(LintSeverity.PROBLEM, "datasets", "nothing_moves", f"nothing can move: {cause}", remedy)


def _stays_hot(dataset: Dataset) -> LintFinding:
    ages = dataset.policy
    later = [stage for stage in ("compression", "retention") if getattr(ages, stage)]
    text = (
        f"it never leaves the hot tier; without hot_to_warm or warm_to_cold, these have no effect: {', '.join(later)}"
    )
    remedy = f"Set one in the class {ages.name} or in `overrides`. If it should stay, write `state: state`."
    return LintFinding(LintSeverity.WARNING, f"datasets.{dataset.name}", "stays_hot", text, remedy)


def _unused_classes(policy: PolicyFile) -> Iterator[LintFinding]:
    used = {dataset.policy.name for dataset in policy.policies.datasets}
    for name in (one.name for one in policy.policies.classes if one.name not in used):
        remedy = f"Write `class: {name}` in a dataset, or remove the class."
        yield LintFinding(LintSeverity.WARNING, name, "unused_class", "no dataset has this class", remedy)


def _schedules(policy: PolicyFile) -> Iterator[LintFinding]:
    deployments = derive_deployments(policy.text, policy.file, policy.policies)
    for name, error, is_mistake in check_schedules(policy.text, policy.file, deployments):
        severity, code = (
            (LintSeverity.PROBLEM, "bad_schedule") if is_mistake else (LintSeverity.WARNING, "unused_schedule")
        )
        yield LintFinding(severity, f"schedules.{name}", code, error.cause, error.hint)


def _backups(policy: PolicyFile) -> Iterator[LintFinding]:
    return (
        LintFinding(LintSeverity.WARNING, *one) for one in find_mismatches(policy.text, policy.file, policy.policies)
    )


CHECKS: tuple[Check, ...] = (
    _movement,
    _unused_classes,
    _schedules,
    _backups,
)
