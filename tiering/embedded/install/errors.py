"""The installer's errors that callers handle."""

from __future__ import annotations

from tiering.embedded.errors import StackError


class Unavailable(StackError):
    """The locked servers cannot be obtained for this machine; programs from PATH may be used instead."""


class NotOnMirror(Unavailable):
    """The channel answers, but does not have a locked file."""
