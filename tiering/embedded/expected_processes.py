"""Open the saved state of the embedded servers, and check it against the processes that `tiering up` last started."""

from __future__ import annotations

from pathlib import Path

from tiering import errors
from tiering.embedded.processes import ProcessIdentity
from tiering.embedded.stack import SERVICES, Report, Stack
from tiering.embedded.state import StackState

STORE_SERVERS = {"postgresql": "postgres", "mongodb": "mongo"}
"""Maps the names that backup commands use for two of the servers to the servers' own names. Both are accepted."""


def has_been_started(directory: Path) -> bool:
    """Return whether an embedded server or Prefect has ever been started in `directory`, without creating it."""
    state = StackState(directory.resolve())
    return directory.exists() and bool(state.expected_processes() or any(map(state.program, SERVICES)))


def open_expected_stack(directory: Path) -> Stack:
    """Open the embedded servers in `directory`, leaving out those that the user provided at the last `tiering up`."""
    state = StackState(directory.resolve())
    # After only `tiering stack up`, a server that was never started is not missing: the user may have their own.
    expected = state.expected_processes() or {name for name in SERVICES if state.program(name)}
    return Stack(directory, [name for name in SERVICES if name in expected or not expected])


def read_status(stack: Stack) -> dict[str, ProcessIdentity | None]:
    """Return the process of each embedded server and Prefect service, or None for one that should be running but is
    not.
    """
    status = stack.status()
    return status | dict.fromkeys(sorted(stack.state.expected_processes() - {*SERVICES, *status}))


def find_stack_servers(operation: str, name: str, directory: Path, report: Report) -> tuple[Stack, list[str]]:
    """Open the embedded servers in `directory`, and return them with the names of the servers that `name` refers to.

    Raises:
        BadArgument: The directory has no embedded servers, or none of that name.
    """
    state = StackState(directory.resolve())
    if not (services := [service for service in SERVICES if state.program(service)]):
        hint = "Run `tiering up`, or name the stack's directory with --dir."
        raise errors.BadArgument(operation, name, f"there is no embedded stack in {state.directory}", hint)
    stack = Stack(directory, services, report)
    server = STORE_SERVERS.get(name, name)
    if not (servers := [node for node in stack.servers() if server in (node, node.split("-")[0])]):
        hint = f"Choose one of these servers: {', '.join(stack.servers())}."
        raise errors.BadArgument(operation, name, "the embedded stack has no such server", hint)
    return stack, servers
