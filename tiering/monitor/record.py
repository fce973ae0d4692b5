"""Keep the day's numbers and what people were told in a file, so that a monitor that is started again goes on."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from zipfile import BadZipFile

import numpy as np

from tiering.monitor.plan.alerts import BY_NAME, GAP_SECONDS, Standing, Standings
from tiering.monitor.plan.history import History
from tiering.monitor.plan.notices import Told

VERSION = 1


def keep(file: Path, history: History, standings: Standings, told: Told) -> None:
    """Replace the file. A disk that is full, or refuses, costs the next start its pictures, and nothing else."""
    words = {
        "version": VERSION,
        "standings": [[*key, one.since, one.seen_at, one.value, one.is_ringing] for key, one in standings.items()],
        "told": [[*key, at] for key, at in told.at.items()],
    }
    new = file.with_name(f"{file.name}.new")
    with suppress(OSError):
        with open(new, "wb", opener=partial(os.open, mode=0o600)) as opened:
            np.savez(opened, allow_pickle=False, words=np.array(json.dumps(words)), **history.columns())
        new.replace(file)


def recall(file: Path, history: History, now: float) -> tuple[Standings, Told]:
    """Fill the history with the last day, and return how alerts stood and what people know; nothing if that is lost."""
    try:
        with open(file, "rb") as opened, np.load(opened, allow_pickle=False) as found:
            words = json.loads(str(found["words"]))
            standings, told = _standings(words, now), {(name, of): float(at) for name, of, at in words["told"]}
            if words["version"] == VERSION:
                history.fill(found, now)
                return standings, Told({key: at for key, at in told.items() if key[0] in BY_NAME})
    except (OSError, EOFError, BadZipFile, ValueError, KeyError, TypeError):
        pass
    return {}, Told()


def _standings(words: Mapping[str, list[list[object]]], now: float) -> Standings:
    """Leave out what was not looked at for too long: its condition may have been over meanwhile."""
    found = {(str(name), str(of)): Standing(*rest) for name, of, *rest in words["standings"]}  # type: ignore[arg-type]
    return {key: one for key, one in found.items() if key[0] in BY_NAME and 0 <= now - one.seen_at <= GAP_SECONDS}
