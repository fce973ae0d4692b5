"""Read a dataset's expectation suite.

The file is read at every use, so an edit applies at once, also in a long-running process. Only parsing is cached.
"""

from __future__ import annotations

import difflib
import functools
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from tiering import errors
from tiering.launch import PROJECT
from tiering.model import Dataset, Form
from tiering.policy.lint import LintFinding, LintSeverity, PolicyFile
from tiering.policy.suites import SIZE_BYTES_MAX, Suite, parse_suite
from tiering.settings import read_text

SHIPPED_DIR = Path(PROJECT, "deployments", "suites")


def suite_path(dataset: Dataset) -> Path:
    """Return the file of a dataset's suite."""
    return Path(dataset.suite_file) if dataset.suite_file else SHIPPED_DIR / f"{dataset.suite or 'default'}.json"


def load_suite(dataset: Dataset) -> Suite:
    """Read and parse a dataset's suite.

    Raises:
        PolicyError: the file is missing, too large, not JSON or not a suite.
    """
    file = suite_path(dataset)
    operation = f"read the suite of {dataset.name}"
    try:
        if file.stat().st_size > SIZE_BYTES_MAX:
            hint = "Check that this is the right file of data quality rules, and shorten its lists of values."
            raise errors.PolicyError(operation, str(file), f"the file is larger than {SIZE_BYTES_MAX >> 20} MiB", hint)
        return _parse(read_text(file), str(file))
    except OSError as exc:
        hint = f"Check the path in datasets.{dataset.name}.suite, which is relative to the policy file."
        raise errors.PolicyError(operation, str(file), exc.strerror or "unreadable", hint) from exc
    except (errors.SettingsError, errors.PolicyError) as exc:
        raise errors.PolicyError(operation, exc.subject.removesuffix(": document"), exc.cause, exc.hint) from None


_parse = functools.lru_cache(maxsize=64)(parse_suite)


def describe_missing_columns(dataset: Dataset, absent: Iterable[str], present: Sequence[str]) -> list[str]:
    """Describe the columns that a suite names and the dataset lacks."""
    noun = "column" if dataset.form is Form.TABLE else "declared field"
    problems = []
    for name in dict.fromkeys(absent):
        matches = difflib.get_close_matches(name, present, 1)
        problems.append(f"there is no {noun} {name!r}" + (f" (did you mean {matches[0]!r}?)" if matches else ""))
    return problems


def suite_remedy(dataset: Dataset) -> str:
    """Say what to do about a suite that cannot run."""
    if dataset.suite_file:
        return (
            "Correct the suite of data quality rules (docs/reference/checkpoints.md). Until then, the dataset's rows "
            "are not moved."
        )
    return f"Copy the shipped suite, correct the copy, and write its path in datasets.{dataset.name}.suite."


def bad_suite_finding(dataset: Dataset, problem: str) -> LintFinding:
    """Build lint's finding for an expectation that cannot run."""
    text = f"{suite_path(dataset)}: {problem}"
    return LintFinding(LintSeverity.PROBLEM, f"datasets.{dataset.name}.suite", "bad_suite", text, suite_remedy(dataset))


def lint_suite_files(policy: PolicyFile) -> Iterator[LintFinding]:
    """Report unreadable suites, and shipped ones that need undeclared fields. `trial.lint_suites` does the rest."""
    for dataset in policy.policies.datasets:
        key = f"datasets.{dataset.name}.suite"
        if not dataset.has_rows and dataset.suite != "default":
            yield LintFinding(
                LintSeverity.WARNING,
                key,
                "unused_suite",
                "data quality checks do not apply to a dataset of files",
                "Remove the key.",
            )
        if not dataset.has_rows or (not dataset.is_tiered and not dataset.suite_file):
            continue
        try:
            suite = load_suite(dataset)
        except errors.PolicyError as exc:
            yield LintFinding(LintSeverity.PROBLEM, key, "bad_suite", f"{exc.subject}: {exc.cause}", exc.hint)
            continue
        if dataset.form is Form.DOCUMENTS and not dataset.suite_file:
            fields = ["_id", dataset.time_column, *(field.name for field in dataset.fields)]
            absent = (name for expectation in suite.expectations for name in expectation.columns if name not in fields)
            yield from (
                bad_suite_finding(dataset, problem) for problem in describe_missing_columns(dataset, absent, fields)
            )
