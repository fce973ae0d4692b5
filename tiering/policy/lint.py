"""Find settings in the policy file that are valid but are probably mistakes.

`tiering policies lint` and `tiering doctor` report these findings. The parser accepts such settings, so that a
mistake in one section does not stop the backups. To add a check, write a function like `_lint_movement` and list the
function in `CHECKS`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from tiering.model import Dataset, Policies
from tiering.policy.coverage import find_mismatches
from tiering.policy.deployments import check_schedules, derive_deployments
from tiering.policy.kinds import row_datasets
from tiering.policy.reader import read_yaml
from tiering.upgrade.readers.retired_keys import advise_on_retired_keys


class LintSeverity(StrEnum):
    """The severity of a finding. A problem makes `lint` and `doctor` exit with 3; a warning is only reported."""

    PROBLEM = "problem"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class LintFinding:
    """A problem or warning that a lint check has found in the policy file.

    Attributes:
        key: The position in the policy file, such as `datasets.readings`.
        code: A stable name for scripts, such as `nothing_moves`.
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


def lint(policy: PolicyFile, extra_checks: Iterable[Check] = ()) -> list[LintFinding]:
    """Run all lint checks on a policy file, and return the findings, problems before warnings."""
    findings = [finding for check in (*CHECKS, *extra_checks) for finding in check(policy)]
    return sorted(findings, key=lambda finding: finding.severity is not LintSeverity.PROBLEM)


def _lint_movement(policy: PolicyFile) -> Iterator[LintFinding]:
    """Warn of each dataset that never leaves the hot tier, and report a problem if the policy moves no data at all."""
    datasets = policy.policies.datasets
    tiered_datasets = [dataset for dataset in datasets if dataset.is_tiered]
    stuck_datasets = [dataset for dataset in row_datasets(policy.policies) if not dataset.policy.hot_age]
    yield from map(_stays_hot_warning, stuck_datasets)
    if len(stuck_datasets) < len(tiered_datasets):
        return
    if not datasets:
        cause = "there is no dataset"
        remedy = "Add a dataset under `datasets:` (docs/reference/policies.md#your-own-policy)."
    elif not tiered_datasets:
        cause = "every dataset is `state` or `declared`"
        remedy = "Remove `state:` from a dataset, or add another."
    else:
        cause = "no dataset has hot_to_warm or warm_to_cold"
        remedy = "Set one of these two ages. The other stages apply only to data that has been moved."
    yield LintFinding(LintSeverity.PROBLEM, "datasets", "nothing_moves", f"nothing can move: {cause}", remedy)


def _stays_hot_warning(dataset: Dataset) -> LintFinding:
    ages = dataset.policy
    later_stages = [stage for stage in ("compression", "retention") if getattr(ages, stage)]
    text = "this dataset never leaves the hot tier"
    if later_stages:
        text += f"; without hot_to_warm or warm_to_cold, these have no effect: {', '.join(later_stages)}"
    remedy = (
        f"Set hot_to_warm or warm_to_cold in the class {ages.name} or in `overrides`. If the dataset should stay hot, "
        "write `state: state`."
    )
    return LintFinding(LintSeverity.WARNING, f"datasets.{dataset.name}", "stays_hot", text, remedy)


def _lint_unused_classes(policy: PolicyFile) -> Iterator[LintFinding]:
    used_classes = {dataset.policy.name for dataset in policy.policies.datasets}
    for name in (data_class.name for data_class in policy.policies.classes if data_class.name not in used_classes):
        remedy = f"Write `class: {name}` in a dataset, or remove the class."
        yield LintFinding(LintSeverity.WARNING, name, "unused_class", "no dataset has this class", remedy)


def _lint_file_subjects(policy: PolicyFile) -> Iterator[LintFinding]:
    for dataset in policy.policies.datasets:
        if dataset.subject and not dataset.has_rows:
            text = (
                "an erasure does not reach files, so every erasure certificate lists these files and is marked "
                "incomplete"
            )
            remedy = "Delete a person's files yourself. If the dataset never contains personal files, remove `subject`."
            yield LintFinding(LintSeverity.WARNING, f"datasets.{dataset.name}.subject", "file_subject", text, remedy)


def _lint_schedules(policy: PolicyFile) -> Iterator[LintFinding]:
    deployments = derive_deployments(policy.text, policy.file, policy.policies)
    for name, error, is_mistake in check_schedules(policy.text, policy.file, deployments):
        severity, code = (
            (LintSeverity.PROBLEM, "bad_schedule") if is_mistake else (LintSeverity.WARNING, "unused_schedule")
        )
        yield LintFinding(severity, f"schedules.{name}", code, error.cause, error.hint)


def _lint_backups(policy: PolicyFile) -> Iterator[LintFinding]:
    return (
        LintFinding(LintSeverity.WARNING, *mismatch)
        for mismatch in find_mismatches(policy.text, policy.file, policy.policies)
    )


def _lint_retired_keys(policy: PolicyFile) -> Iterator[LintFinding]:
    for key, remedy in advise_on_retired_keys(read_yaml(policy.text)).items():
        yield LintFinding(LintSeverity.WARNING, key, "retired_key", "this key is retired", remedy)


CHECKS: tuple[Check, ...] = (
    _lint_movement,
    _lint_unused_classes,
    _lint_file_subjects,
    _lint_schedules,
    _lint_backups,
    _lint_retired_keys,
)
