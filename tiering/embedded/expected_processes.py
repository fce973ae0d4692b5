"""Compare a stack with what the last `tiering up` ran in it."""

from __future__ import annotations

from pathlib import Path

from tiering.embedded.processes import ProcessIdentity
from tiering.embedded.stack import SERVICES, Stack
from tiering.embedded.state import StackState


def open_expected_stack(directory: Path) -> Stack:
    """Open a stack without the services that were external at the last `tiering up`."""
    state = StackState(directory.resolve())
    expected = state.expected_processes()
    return Stack(directory, [name for name in SERVICES if name in expected or not expected])


def read_status(stack: Stack) -> dict[str, ProcessIdentity | None]:
    """Like `Stack.status`, but list Prefect's processes even if they were stopped, and so are no longer recorded."""
    status = stack.status()
    return status | dict.fromkeys(sorted(stack.state.expected_processes() - {*SERVICES, *status}))
