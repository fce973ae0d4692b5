"""Find the SQL script that creates a dataset's hot table. The script is either the user's own or ships with Tiering."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path

from tiering import errors
from tiering.launch import PROJECT
from tiering.model import Dataset, Form, Policies
from tiering.policy.lint import LintFinding, LintSeverity, PolicyFile
from tiering.policy.reader import PolicyKey
from tiering.settings import read_text

SHIPPED = Path(PROJECT, "deployments", "schema")
"""The directory with the bundled SQL scripts: one for each table of the default policy, named after its dataset."""


def read_schema(policies: Policies, dataset: Dataset) -> str:
    """Return the script that creates a dataset's hot table; empty if the user creates the table.

    Raises:
        PolicyError: the file that `schema:` names is unreadable.
    """
    if not dataset.schema:
        return shipped_script(dataset.name) if is_shipped_table(dataset) else ""
    path = Path(policies.file).parent / dataset.schema
    key = PolicyKey(policies.file) / "datasets" / dataset.name / "schema"
    try:
        script = read_text(path)
    except OSError as exc:
        raise key.error(f"cannot read {path}: {exc.strerror}", "The path is relative to the policy file.") from None
    except errors.SettingsError as exc:
        raise key.error(f"cannot read {path}: {exc.cause}", exc.hint) from None
    if not re.search(r"^\s*(?!--)\S", script, re.MULTILINE):
        raise key.error(f"{path} contains no SQL statement", f"Write CREATE TABLE {dataset.hot_table} … in it.")
    return script


def lint_schemas(policy: PolicyFile) -> Iterator[LintFinding]:
    """Yield a lint problem for each dataset whose `schema:` key names an SQL file that is unreadable or empty."""
    for dataset in policy.policies.datasets:
        try:
            read_schema(policy.policies, dataset)
        except errors.PolicyError as exc:
            yield LintFinding(
                LintSeverity.PROBLEM, f"datasets.{dataset.name}.schema", "schema_file", exc.cause, exc.hint
            )


@cache
def shipped_script(name: str) -> str:
    """Return the bundled SQL script that creates the table for the dataset `name`, or an empty string if there is
    none.
    """
    path = SHIPPED / f"{name}.sql"
    return read_text(path) if path.is_file() else ""


def is_shipped_table(dataset: Dataset) -> bool:
    """Return whether a dataset's table is created by one of Tiering's bundled SQL scripts.

    That is the case if the dataset has no `schema:`, and the script with its name has every column of its key. The key
    is compared because a user's own table may have the same name.
    """
    if dataset.form is not Form.TABLE or dataset.schema:
        return False
    return set(dataset.key) <= set(re.findall(r"^ +([a-z_]+) ", shipped_script(dataset.name), re.MULTILINE))


def trading_datasets(policies: Policies, names: Iterable[str]) -> list[str]:
    """Return those of `names` that the policy defines in the same way as Tiering's default policy for trading data.

    This is for features that rely on the columns of those datasets. A table with its own `schema:` counts if the
    bundled table has all of its key columns.
    """

    def matches_shipped(dataset: Dataset | None) -> bool:
        if dataset is None or bool(shipped_script(dataset.name)) != (dataset.form is Form.TABLE):
            return False
        return dataset.form is not Form.TABLE or is_shipped_table(replace(dataset, schema=""))

    return [name for name in names if matches_shipped(policies.dataset(name))]


def require_trading_datasets(policies: Policies, names: Iterable[str], operation: str) -> None:
    """Raise BadArgument if the policy lacks one of these datasets from Tiering's default policy for trading data."""
    wanted_names = list(dict.fromkeys(names))
    known_names = trading_datasets(policies, wanted_names)
    if missing_names := [name for name in wanted_names if name not in known_names]:
        cause = f"this feature is for trading data, and the policy lacks these datasets: {', '.join(missing_names)}"
        hint = f"Copy their entries from {SHIPPED.parent / 'policies.yaml'}, and run `tiering install`."
        raise errors.BadArgument(operation, f"with {policies.file}", cause, hint)
