"""Save the monitor's state to a file, so that it survives a restart.

The state consists of the last day's metrics, the states of the alerts, and the notifications that were sent.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from zipfile import BadZipFile

import numpy as np

from tiering.monitor.plan.alerts import BY_NAME, GAP_SECONDS, AlertState, AlertStates
from tiering.monitor.plan.history import PollHistory
from tiering.monitor.plan.notices import SentNotifications
from tiering.process.files import replace_file

VERSION = 1


def save_state(file: Path, history: PollHistory, states: AlertStates, sent: SentNotifications) -> None:
    """Save the metric history and the alert states by replacing `file` atomically.

    Write errors are ignored, because the only consequence is that the next start has no history.
    """
    saved = {
        "version": VERSION,
        "standings": [
            [*key, state.since, state.seen_at, state.value, state.is_firing] for key, state in states.items()
        ],
        "told": [[*key, at] for key, at in sent.at.items()],
    }
    with suppress(OSError), replace_file(file) as handle:
        np.savez(handle, allow_pickle=False, words=np.array(json.dumps(saved)), **history.columns())


def load_state(file: Path, history: PollHistory, now: float) -> tuple[AlertStates, SentNotifications]:
    """Fill the history, and return the alert states and sent notifications. An unreadable file counts as empty."""
    try:
        with open(file, "rb") as handle, np.load(handle, allow_pickle=False) as arrays:
            saved = json.loads(str(arrays["words"]))
            states = _recent_states(saved, now)
            sent = {(name, label): float(at) for name, label, at in saved["told"]}
            if saved["version"] == VERSION:
                history.load_columns(arrays, now)
                return states, SentNotifications({key: at for key, at in sent.items() if key[0] in BY_NAME})
    except OSError, EOFError, BadZipFile, ValueError, KeyError, TypeError:
        pass
    return {}, SentNotifications()


class RunningMarker:
    """Detects an unclean shutdown, using a file that exists only while the monitor is running.

    The file is next to the saved state, and remains only after a kill or a power cut. File errors are ignored.
    """

    def __init__(self, state_file: Path | None) -> None:
        self._file = state_file and state_file.with_name(f"{state_file.name}.running")

    def touched_at(self) -> datetime | None:
        """Return when a monitor was last running; None if it has stopped cleanly."""
        if self._file:
            with suppress(OSError):
                return datetime.fromtimestamp(self._file.stat().st_mtime, UTC)
        return None

    def touch(self) -> None:
        """Record that the monitor is running now."""
        if self._file:
            with suppress(OSError):
                self._file.touch(0o600)

    def close(self) -> None:
        """Record a clean stop."""
        if self._file:
            with suppress(OSError):
                self._file.unlink()


def _recent_states(saved: Mapping[str, list[list[object]]], now: float) -> AlertStates:
    """Parse the saved alert states, omitting any so old that their condition may have ended since."""
    states = {(str(name), str(label)): AlertState(*rest) for name, label, *rest in saved["standings"]}  # type: ignore[arg-type]
    return {
        key: state for key, state in states.items() if key[0] in BY_NAME and 0 <= now - state.seen_at <= GAP_SECONDS
    }
