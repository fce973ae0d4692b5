"""Decide whether `policies.yaml` is the policy of a project whose settings would also suit the built-in policy.

Releases before 0.9 used the built-in policy unless TIERING_POLICIES was set. An installation that has that policy's
tables must keep it, whatever file appears beside it. Everybody else means `policies.yaml`. Only the database can tell
the two apart, so the commands that create or start something ask it, and save the answer in `.env`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from tiering import errors
from tiering.cli import output
from tiering.model.definition import Definition

if TYPE_CHECKING:
    from psycopg2.extensions import connection as Connection

    from tiering.stores.opening import Stores

POLICIES = "TIERING_POLICIES"
LAKE = "TIERING_LAKE"
HOT_URL = "TIERING_HOT_PG_URL"
WARM_URL = "TIERING_WARM_PG_URL"
ADDRESSES = (HOT_URL, WARM_URL, "TIERING_HOT_MONGO_URL", "TIERING_WARM_MONGO_URL")
STACK = Path(".stack")


def settle_policy_file(stack_directory: Path | None = None, env_file: Path = Path(".env")) -> None:
    """Save `policies.yaml` as the policy in `env_file`, unless the installation uses the built-in policy.

    Pass `stack_directory` if the command starts the embedded servers. Any other command needs a database URL.
    """
    from tiering.config.env_file import save_variables
    from tiering.settings import OWN_POLICIES

    if not _is_undecided(env_file) or not (stack_directory or has_variable(HOT_URL, env_file)):
        return
    if _may_use_built_in_policy(stack_directory or STACK, env_file):
        output.note(
            f"{OWN_POLICIES} is ignored, because this installation was set up with the built-in policy. To use the "
            f"file instead, set {POLICIES}={OWN_POLICIES} in {env_file}."
        )
        return
    save_variables(env_file, {POLICIES: str(OWN_POLICIES)})
    output.note(f"Using the policy {OWN_POLICIES}, and saved that choice in {env_file}.")


def has_variable(name: str, env_file: Path | None = None) -> bool:
    """Return whether a variable is set, in the environment or in `.env`."""
    from tiering.settings import read_variables

    return any(variables.get(name) for variables in read_variables(env_file))


def find_policy_file() -> Path:
    """Return the policy file that `settle_policy_file` would choose, without saving anything."""
    from tiering.settings import ENV_FILE, OWN_POLICIES, configured_policies

    if _is_undecided(ENV_FILE) and not _may_use_built_in_policy(STACK, ENV_FILE):
        return OWN_POLICIES
    return configured_policies()


def save_exported_settings(env_file: Path = Path(".env")) -> None:
    """Copy the exported addresses of a project with its own `policies.yaml` to `env_file`, if that has no database.

    Without them, a new terminal would find neither the moved rows nor the policy.
    """
    from tiering.config.env_file import save_variables

    if variables := _list_unsaved_settings(env_file):
        save_variables(env_file, variables)
        output.note(f"Saved {' and '.join(variables)} in {env_file}.")


def _list_unsaved_settings(env_file: Path) -> dict[str, str]:
    from tiering.settings import OWN_POLICIES, is_own_project, read_variables

    lines, exported = read_variables(env_file)
    # Whoever exports the policy's path as well, as a container does, manages the settings elsewhere.
    if lines.get(HOT_URL) or exported.get(POLICIES) or not os.access(env_file.absolute().parent, os.W_OK):
        return {}
    if not (OWN_POLICIES.is_file() and is_own_project(lines | exported)):
        return {}
    return {name: exported[name] for name in (*ADDRESSES, LAKE) if exported.get(name)}


def describe_removed_datasets(stores: Stores) -> list[tuple[set[str], str]]:
    """For each dataset that has moved rows but is missing from the policy, return its names and a warning."""
    from tiering.stores.ledger.definitions import list_removed_datasets

    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        removed = list_removed_datasets(connection, {dataset.name for dataset in stores.policies.datasets})
    return [
        (
            {name, source.rpartition(".")[2]},
            f"{name} has moved rows, but is no longer in {stores.policies.file}, so Tiering does not read or manage "
            "them. Put the dataset back into that file.",
        )
        for name, source in removed.items()
    ]


@contextmanager
def open_ledger(env_file: Path = Path(".env")) -> Iterator[Connection]:
    """Open a read-only transaction in the ledger's database, for which only its URL is needed."""
    from tiering.settings import load_url
    from tiering.stores.postgres.connection import Postgres

    url = load_url(WARM_URL if has_variable(WARM_URL, env_file) else HOT_URL, env_file)
    with (
        closing(Postgres(url, "PostgreSQL")) as database,
        database.transaction("inspect", "the ledger", read_only=True) as connection,
    ):
        yield connection


def read_installed_datasets(env_file: Path = Path(".env")) -> dict[str, Definition | None] | None:
    """Return the datasets in the ledger with their definitions, or None if the database has no ledger.

    Only a database URL is needed. A dataset that an early release installed has no definition.
    """
    from tiering.stores.ledger.definitions import read_definitions
    from tiering.stores.ledger.installation import is_ledger_installed, known_datasets

    with open_ledger(env_file) as connection:
        if not is_ledger_installed(connection):
            return None
        definitions, _ = read_definitions(connection)
        return {name: definitions.get(name) for name in {*known_datasets(connection), *definitions}}


def _is_undecided(env_file: Path) -> bool:
    from tiering.settings import OWN_POLICIES, has_edited_default, is_own_project, read_variables

    if not OWN_POLICIES.is_file():
        return False
    lines, exported = read_variables(env_file)
    variables = lines | exported
    return not (variables.get(POLICIES) or has_edited_default() or is_own_project(variables))


def _may_use_built_in_policy(stack_directory: Path, env_file: Path) -> bool:
    from tiering.context import load_policies
    from tiering.settings import configured_policies

    if not has_variable(HOT_URL, env_file):
        # `up` will write the lost `.env` again. PostgreSQL alone proves nothing, because Prefect needs it too.
        has_mongo = has_variable("TIERING_HOT_MONGO_URL", env_file) or any(stack_directory.glob("mongo/*"))
        return (stack_directory / "postgres").exists() and has_mongo
    try:
        installed = read_installed_datasets(env_file) or {}
    except errors.TieringError:
        return True  # the server is stopped, so nothing shows that the policy has changed
    for dataset in load_policies(configured_policies(env_file)).datasets:
        if dataset.name not in installed:
            continue
        recorded = installed[dataset.name]
        built_in = Definition.of(dataset)
        # A user's own table may have the name of a built-in dataset, such as `audit_log`.
        if recorded is None or (recorded.source, recorded.time_column.name) == (
            built_in.source,
            built_in.time_column.name,
        ):
            return True
    return False
