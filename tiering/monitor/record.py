"""Save the last day's metrics, the alert states and the sent notifications, so that they survive a restart."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from zipfile import BadZipFile

import numpy as np

from tiering.monitor.plan.alerts import BY_NAME, GAP_SECONDS, AlertState, AlertStates
from tiering.monitor.plan.history import PollHistory
from tiering.monitor.plan.notices import SentNotifications

VERSION = 1


def save(file: Path, history: PollHistory, states: AlertStates, sent: SentNotifications) -> None:
    """Replace the file atomically. Write errors are ignored: they only cost the next start its history."""
    saved = {
        "version": VERSION,
        "standings": [[*key, one.since, one.seen_at, one.value, one.is_firing] for key, one in states.items()],
        "told": [[*key, at] for key, at in sent.at.items()],
    }
    new = file.with_name(f"{file.name}.new")
    with suppress(OSError):
        with open(new, "wb", opener=partial(os.open, mode=0o600)) as opened:
            np.savez(opened, allow_pickle=False, words=np.array(json.dumps(saved)), **history.columns())
            opened.flush()
            os.fsync(opened.fileno())
        new.replace(file)


def load(file: Path, history: PollHistory, now: float) -> tuple[AlertStates, SentNotifications]:
    """Fill the history, and return the alert states and sent notifications. An unreadable file counts as empty."""
    try:
        with open(file, "rb") as opened, np.load(opened, allow_pickle=False) as found:
            saved = json.loads(str(found["words"]))
            states, sent = _recent_states(saved, now), {(name, of): float(at) for name, of, at in saved["told"]}
            if saved["version"] == VERSION:
                history.fill(found, now)
                return states, SentNotifications({key: at for key, at in sent.items() if key[0] in BY_NAME})
    except (OSError, EOFError, BadZipFile, ValueError, KeyError, TypeError):
        pass
    return {}, SentNotifications()


def _recent_states(saved: Mapping[str, list[list[object]]], now: float) -> AlertStates:
    """Omit the states that are too old: their conditions may have ended in the meantime."""
    found = {(str(name), str(of)): AlertState(*rest) for name, of, *rest in saved["standings"]}  # type: ignore[arg-type]
    return {key: one for key, one in found.items() if key[0] in BY_NAME and 0 <= now - one.seen_at <= GAP_SECONDS}
