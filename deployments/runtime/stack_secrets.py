"""List the secrets of a running stack, and choose those that `rotation` may change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from deployments import external
from deployments.runtime import bringup
from tiering import errors
from tiering.config.prefect_api import is_reference
from tiering.embedded import StackState, find_given_services, is_running
from tiering.settings import ENV_FILE, read_variables


@dataclass(frozen=True, slots=True)
class SecretStatus:
    """A secret without its value. `is_unfinished` means that its rotation was interrupted."""

    name: str
    variables: Sequence[str]
    owner: str
    changed_at: str | None
    is_unfinished: bool


def list_secrets(directory: Path) -> list[SecretStatus]:
    """List the secrets of the servers in use. Raises NotFound if no stack is running."""
    state = _running_state(directory)
    secrets = []
    for name, variables in bringup.SECRETS.items():
        if name not in state.unused_services():
            owner = "you" if _is_external(name, directory) else "the stack"
            is_unfinished = state.former_secret(name) is not None
            secrets.append(SecretStatus(name, variables, owner, state.changed_at(name), is_unfinished))
    return secrets


def choose_secrets(names: list[str], directory: Path) -> list[str]:
    """Return the named secrets, or else all that the stack generated. Raises BadArgument for any other name."""
    to_rotate = names or [name for name in bringup.SECRETS if not _is_external(name, directory)]
    for name in to_rotate:
        if name not in bringup.SECRETS:
            raise errors.BadArgument("change", name, "no such secret", f"Known: {', '.join(bringup.SECRETS)}.")
        if _is_external(name, directory):
            hint = "Change it on your own server (docs/concepts/security.md), or unset the variable."
            raise errors.BadArgument("change", name, "it is set in the environment or `.env`, not by the stack", hint)
    unused = _running_state(directory).unused_services()
    if unused_names := sorted(unused & set(names)):
        raise errors.BadArgument(
            "change", unused_names[0], "the stack has no such server", "`tiering secrets` lists them."
        )
    return [name for name in to_rotate if name not in unused]


def _is_external(name: str, directory: Path) -> bool:
    """Return whether a secret is the user's, in the environment or a Secret block, rather than the stack's."""
    if name == "prefect":
        return external.find_external(directory, ENV_FILE) is not None
    if name == "backup":
        lines, exported = read_variables()
        return "TIERING_BACKUP_KEY" in exported or is_reference(lines.get("TIERING_BACKUP_KEY", ""))
    # An exported URL counts even if it is the stack's, because it would keep the former password.
    return name in find_given_services() | find_given_services(directory, ENV_FILE)


def _running_state(directory: Path) -> StackState:
    """Open the state of a running stack.

    Raises:
        NotFound: no stack is running in the directory.
    """
    state = StackState(directory.resolve())
    if not any(is_running(process) for process in state.processes().values()):
        raise errors.NotFound("find secrets in", str(directory.resolve()), "no stack is running", "Run `tiering up`.")
    return state
