"""Read the file with a dataset's data quality rules, which is a Great Expectations suite.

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
    """Return the path of the JSON file with a dataset's data quality rules: the user's own file, or a bundled one."""
    return Path(dataset.suite_file) if dataset.suite_file else SHIPPED_DIR / f"{dataset.suite or 'default'}.json"


def load_suite(dataset: Dataset) -> Suite:
    """Read and parse the JSON file with a dataset's data quality rules.

    Raises:
        PolicyError: The file is missing, too large, not JSON or not a Great Expectations suite.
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
    """Return a message for each column that the data quality rules use but the dataset lacks, suggesting a similar
    name.
    """
    noun = "column" if dataset.form is Form.TABLE else "declared field"
    problems = []
    for name in dict.fromkeys(absent):
        matches = difflib.get_close_matches(name, present, 1)
        problems.append(f"there is no {noun} {name!r}" + (f" (did you mean {matches[0]!r}?)" if matches else ""))
    return problems


def suite_remedy(dataset: Dataset) -> str:
    """Return the advice to show to the user when a dataset's data quality rules cannot be run."""
    if dataset.suite_file:
        return (
            "Correct the suite of data quality rules (docs/reference/tables.md#data-quality-checks). Until then, the "
            "dataset's rows are not moved."
        )
    return f"Copy the shipped suite, correct the copy, and write its path in datasets.{dataset.name}.suite."


def bad_suite_finding(dataset: Dataset, problem: str) -> LintFinding:
    """Build the lint problem for a data quality rule of this dataset that cannot be run."""
    text = f"{suite_path(dataset)}: {problem}"
    return LintFinding(LintSeverity.PROBLEM, f"datasets.{dataset.name}.suite", "bad_suite", text, suite_remedy(dataset))


def lint_suite_files(policy: PolicyFile) -> Iterator[LintFinding]:
    """Yield lint findings for data quality suites that are unreadable, unused, or bundled but need an undeclared field.

    `trial.lint_suites` makes the checks that need Great Expectations.
    """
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
