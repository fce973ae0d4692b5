"""Read and complete the settings of the project directory, for the commands that run before an installation exists."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from tiering.cli import output
from tiering.model.definition import Definition
from tiering.model.policy_files import OWN_POLICIES

if TYPE_CHECKING:
    from psycopg2.extensions import connection as Connection

    from tiering.stores.opening import Stores

POLICIES = "TIERING_POLICIES"
LAKE = "TIERING_LAKE"
HOT_URL = "TIERING_HOT_PG_URL"
WARM_URL = "TIERING_WARM_PG_URL"
ADDRESSES = (HOT_URL, WARM_URL, "TIERING_HOT_MONGO_URL", "TIERING_WARM_MONGO_URL")
STACK = Path(".stack")


def settle_policy_file(stack_directory: Path = STACK, env_file: Path = Path(".env")) -> Path | None:
    """Make sure that an upgrade has not changed the policy. Return its file if the settings had to be changed."""
    from tiering.upgrade.policy_file import keep_policy

    return keep_policy(output.note, stack_directory, env_file)


def has_variable(name: str, env_file: Path | None = None) -> bool:
    """Return whether a variable is set, in the environment or in `.env`."""
    from tiering.settings import read_variables

    return any(variables.get(name) for variables in read_variables(env_file))


def save_exported_settings(env_file: Path = Path(".env")) -> None:
    """Copy the exported addresses of a project with its own `policies.yaml` to `env_file`, if that has no database.

    Without them, a new terminal would find neither the moved rows nor the policy.
    """
    from tiering.config.env_file import save_variables

    if variables := _list_unsaved_settings(env_file):
        save_variables(env_file, variables)
        output.note(f"Saved {' and '.join(variables)} in {env_file}.")


def _list_unsaved_settings(env_file: Path) -> dict[str, str]:
    from tiering.settings import configured_policies, read_variables

    lines, exported = read_variables(env_file)
    # Whoever exports the policy's path as well, as a container does, manages the settings elsewhere.
    if lines.get(HOT_URL) or exported.get(POLICIES) or not os.access(env_file.absolute().parent, os.W_OK):
        return {}
    if not (OWN_POLICIES.is_file() and exported.get(HOT_URL) and configured_policies(env_file) == OWN_POLICIES):
        return {}
    return {name: exported[name] for name in (*ADDRESSES, LAKE) if exported.get(name)}


def describe_removed_datasets(stores: Stores) -> list[str]:
    """Return a warning for each dataset that has moved rows but is missing from the policy."""
    from tiering.stores.ledger.definitions import list_removed_datasets

    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        removed = list_removed_datasets(connection, {dataset.name for dataset in stores.policies.datasets})
    return [
        f"{name} has moved rows, but is no longer in {stores.policies.file}, so Tiering does not read or manage "
        "them. Put the dataset back into that file."
        for name in removed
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

    Only a database URL is needed.
    """
    from tiering.stores.ledger.installation import is_ledger_installed, read_installed_definitions

    with open_ledger(env_file) as connection:
        return read_installed_definitions(connection) if is_ledger_installed(connection) else None
