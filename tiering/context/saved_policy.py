"""Notice that the policy file has been saved with other content, for the services that follow it."""

from __future__ import annotations

from pathlib import Path

from tiering.context.jobs import require_valid_policy
from tiering.errors import PolicyError


class SavedPolicy:
    """A policy file that is polled. `applied` is the text that the caller follows, and is set by the caller."""

    def __init__(self, file: Path, applied: str = "") -> None:
        self.applied = applied
        self._file = file
        self._last_text = ""

    def poll(self) -> str:
        """Return the file's text if it is valid and not applied yet, or else an empty string.

        The text must be the same as at the previous poll, because a half-saved file can be a valid policy.
        """
        last_text = self._last_text
        try:
            self._last_text = require_valid_policy(self._file)
        except PolicyError:  # the monitor reports it
            self._last_text = ""
        return last_text if last_text == self._last_text != self.applied else ""
