"""The exceptions raised while running Tiering's embedded PostgreSQL, Redis, MongoDB and S3 servers."""

from __future__ import annotations

from pathlib import Path

from tiering.errors import PermanentError

LOG_TAIL_LINES = 15


class StackError(PermanentError):
    """A server of the embedded stack could not be installed, started or stopped."""


class Unavailable(StackError):
    """The pinned server packages cannot be obtained for this machine. Programs from PATH may be used instead."""


class NotOnMirror(Unavailable):
    """The conda channel is reachable, but lacks a package that the lock file requires."""


def read_log_tail(log: Path) -> str:
    """Return the last lines of a server's log, which usually show why it exited."""
    try:
        lines = log.read_text(errors="replace").splitlines()
    except FileNotFoundError:
        return "(no log)"
    return "\n".join(lines[-LOG_TAIL_LINES:])


def start_failure(name: str, cause: str, log: Path) -> StackError:
    """Build the error for a server that did not start, with the end of its log."""
    return StackError("start", name, f"{cause}. The end of its log:\n{read_log_tail(log)}")
