"""Give an installation of a release up to 0.9 its policy as a file of its own, and name that file in `.env`.

This is no numbered step, because each project directory needs it, and before its servers are started.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path

from tiering import errors
from tiering.config.env_file import save_variables
from tiering.context import load_policies
from tiering.model.definition import Definition
from tiering.model.policy_files import DEPLOYED_POLICIES, OWN_POLICIES
from tiering.process.files import replace_file
from tiering.settings import ENV_FILE, configured_policies, load_url, read_variables
from tiering.upgrade.readers import shipped_policy
from tiering.upgrade.readers.shipped_policy import RELEASE_VARIABLE

POLICIES = "TIERING_POLICIES"
HOT_URL = "TIERING_HOT_PG_URL"
WARM_URL = "TIERING_WARM_PG_URL"
STACK = Path(".stack")
BESIDE_BUILT_IN = Path("deployments/own/policies.yaml")
"""Where the policy is written in a checkout, whose deployments/policies.yaml is the built-in policy."""
_FIRST_LEDGER_WITH_MARK = 8


def keep_policy(note: Callable[[str], None], stack_directory: Path = STACK, env_file: Path = ENV_FILE) -> Path | None:
    """Save the policy that an installation ran on before the upgrade, and return its file.

    Return None for a new installation, or if the settings need no change. If nothing can be saved, as in a container,
    the file is returned all the same, and readers/shipped_policy.py protects the later commands.
    """
    lines, exported = read_variables(env_file)
    variables = lines | exported
    if variables.get(POLICIES):
        return None
    stack_variables = _read_earlier_stack(stack_directory)
    has_lost_env = stack_variables is not None and not variables.get(HOT_URL)
    if stack_variables and has_lost_env:
        variables = stack_variables | variables
    file = shipped_policy.find_earlier_policy(variables, Path())
    if (
        not (variables.get(RELEASE_VARIABLE) or has_lost_env)
        and file.resolve() == configured_policies(env_file).resolve()
    ):
        return None

    is_marked, definitions = (False, None) if has_lost_env else _read_ledger(variables, env_file)
    if not (variables.get(RELEASE_VARIABLE) or stack_variables is not None or is_marked):
        return None
    if OWN_POLICIES.is_file() and shipped_policy.is_released_policy(file):
        # Release 0.9 switched to policies.yaml, unless the built-in policy was installed.
        if has_lost_env:
            is_installed = bool(variables.get("TIERING_HOT_MONGO_URL")) or any(stack_directory.glob("mongo/*"))
        else:
            is_installed = definitions is None or _has_datasets_of(file, definitions)
        if not is_installed:
            file = OWN_POLICIES

    # Containers get the `.env` of infra/make_env.py, but would not find a file that is written here.
    if {"POSTGRES_PASSWORD", "S3_SECRET_KEY"} <= lines.keys():
        return file
    if (env_file.exists() or has_lost_env) and os.access(env_file.absolute().parent, os.W_OK):
        with suppress(OSError, errors.SettingsError):
            file = _copy_into_project(file)
            save_variables(env_file, {POLICIES: str(file)})
            note(f"This installation's policy is now the file {file}. Saved that choice in {env_file}.")
    return file


def _read_earlier_stack(directory: Path) -> dict[str, str] | None:
    """Return the relevant variables that an earlier release wrote for its embedded servers, or None without any."""
    try:
        state = json.loads((directory / "stack.json").read_text())
    except OSError, ValueError:
        return None
    if "version" in state or not (directory / "postgres").exists():
        return None
    return {HOT_URL: "embedded", WARM_URL: "embedded", **state.get("initial", {})}


def _read_ledger(variables: Mapping[str, str], env_file: Path) -> tuple[bool, dict[str, Definition | None] | None]:
    """Return whether an earlier release made the ledger, and its datasets. They are None if it cannot be read."""
    from tiering.stores.ledger.installation import has_setting, read_installed_definitions
    from tiering.stores.ledger.version import NOT_INSTALLED, read_version
    from tiering.stores.postgres.connection import Postgres

    try:
        url = load_url(WARM_URL if variables.get(WARM_URL) else HOT_URL, env_file)
        with (
            closing(Postgres(url, "PostgreSQL")) as database,
            database.transaction("inspect", "the ledger", read_only=True) as connection,
        ):
            version = read_version(connection)
            if version == NOT_INSTALLED:
                return False, {}
            is_earlier = version < _FIRST_LEDGER_WITH_MARK or has_setting(connection, shipped_policy.LEDGER_MARK)
            return is_earlier, read_installed_definitions(connection)
    except errors.TieringError:
        return False, None


def _has_datasets_of(file: Path, definitions: Mapping[str, Definition | None]) -> bool:
    for dataset in load_policies(file).datasets:
        if dataset.name not in definitions:
            continue
        recorded = definitions[dataset.name]
        if recorded is None:  # the first releases recorded none
            return True
        # A user's own table may have the name of a built-in dataset, such as `audit_log`.
        built_in = Definition.of(dataset)
        if (recorded.source, recorded.time_column.name) == (built_in.source, built_in.time_column.name):
            return True
    return False


def _copy_into_project(file: Path) -> Path:
    """Copy a policy that is part of Tiering's code to the project, and return its path there."""
    if not file.is_absolute():
        return file
    copy = BESIDE_BUILT_IN if DEPLOYED_POLICIES.exists() else DEPLOYED_POLICIES
    if not copy.exists():  # otherwise it is from an earlier attempt, and its owner may have edited it
        copy.parent.mkdir(parents=True, exist_ok=True)
        with replace_file(copy) as stream:
            stream.write(file.read_bytes())
            os.fchmod(stream.fileno(), 0o644)
    return copy
