"""Decide whether to start the embedded MongoDB and Redis servers. They are left out if they would not be used."""

from __future__ import annotations

from pathlib import Path

from tiering.embedded.external_services import URL_VARIABLES, find_given_services
from tiering.embedded.processes import inherited_environment
from tiering.errors import PolicyError
from tiering.policy import usage
from tiering.settings import ENV_FILE, configured_policies, read_policies

OPTIONAL_SERVICES = {"mongo": usage.MONGODB, "redis": usage.REDIS}
"""The embedded services that are optional, each with its name in the policy file."""


def find_unused_services(directory: Path, project: Path = Path(), env: Path | None = None) -> set[str]:
    """Return the optional services that this installation does not use, so they are not started or downloaded.

    A service is unused if the policy does not mention it, the user does not provide their own server for it, and no
    embedded server has data for it. It is also unused if its URL variable is set to an empty string in the environment.

    Raises:
        PolicyError: the policy file cannot be read, and no embedded server has data yet. If there is data, an
            unreadable policy is tolerated, so that the existing servers still start.
    """
    file = configured_policies(env or project / ENV_FILE, project)
    try:
        policy_stores = usage.used_stores(read_policies(file), str(file))
    except PolicyError:
        if not any(_has_data(directory / service) for service in URL_VARIABLES):
            raise
        policy_stores = usage.REQUIRED_STORES
    environment = inherited_environment()
    external = find_given_services(directory, env or project / ENV_FILE)
    return {
        service
        for service, store in OPTIONAL_SERVICES.items()
        if environment.get(URL_VARIABLES[service][0]) == ""
        or not (store in policy_stores or service in external or _has_data(directory / service))
    }


def _has_data(directory: Path) -> bool:
    try:
        return any(path.is_file() for path in directory.rglob("*"))
    except PermissionError:  # it belongs to the user that the server runs as
        return True
