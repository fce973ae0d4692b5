"""Switch over from a platform that was stopped: a last copy, a full comparison, and the instant is recorded.

The platform's database was never written, so that the way back is to start the platform again.
Does not: stop the platform, or point an application at this system.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime

from tiering.errors import PermanentError, VerificationError
from tiering.ingest.platform import record, state
from tiering.ingest.platform.copy import Compared, bring, compare
from tiering.ingest.platform.plan.routes import DATASETS, is_watched
from tiering.ingest.platform.reading import Progress, open_reader
from tiering.ingest.platform.record import SUBJECT, Switched
from tiering.ingest.platform.stores.mongo import Platform
from tiering.lifecycle.survey import dataset_named
from tiering.query.api import query
from tiering.query.engine import quoted
from tiering.stores.opening import Stores


def switch(stores: Stores, platform: Platform, now: datetime, progress: Progress) -> tuple[Switched, list[Compared]]:
    """Bring the last rows, compare all of them, and let this system take the platform's place.

    Called again, it tells when that was.

    Raises:
        PermanentError: the platform is still written, or was written after the switch.
        VerificationError: rows are missing or different.
    """
    done = record.switched(stores)
    if done:
        hint = "Was it started again? `tiering adopt back` makes it count again; then switch anew."
        _demand_same(done.digests, _digests(platform, progress), "after the system was switched over", hint)
        return done, []
    with record.writing(stores):
        before = _digests(platform, progress)
        reader = open_reader(platform, progress)
        copied, _ = bring(stores, reader, progress)
        compared, _ = compare(stores, reader, progress)
        hint = "Stop the platform, with its workers and schedules, and call it again; nothing was switched."
        _demand_same(before, _digests(platform, progress), "while it was read", hint)
        if wrong := [one.dataset for one in compared if one.missing or one.different]:
            hint = "Nothing was switched. `tiering adopt verify` shows how many rows; then call it again."
            raise VerificationError("switch", SUBJECT, f"rows are missing or different in {', '.join(wrong)}", hint)
        done = Switched(now, before)
        record.put_switched(stores, done)
    written = {one.dataset: one.written for one in copied}
    return done, [replace(one, written=written.get(one.dataset, 0)) for one in compared]


def go_back(stores: Stores, platform: Platform) -> tuple[Switched, dict[str, int]]:
    """Let the platform's rows count again.

    Returns:
        When the system had been switched over, and how many rows of each dataset are dated since: the platform does not
        have them. They stay here.

    Raises:
        PermanentError: the system was not switched over.
    """
    done = record.switched(stores)
    if done is None:
        raise PermanentError("go back", SUBJECT, "the system was not switched over", "There is nothing to take back.")
    platform.collections()  # a platform that is not there is no way back
    since = {name: _rows_since(stores, name, done.at) for name in DATASETS} | dict(state.rows_since(stores, done.at))
    record.forget_switched(stores)
    return done, {name: count for name, count in since.items() if count}


def _rows_since(stores: Stores, name: str, at: datetime) -> int:
    time = quoted(dataset_named(stores, name).time_column)
    found = query(stores, f"SELECT count(*) FROM {name} WHERE {time} >= '{at.isoformat()}'")
    return int(found.column(0)[0].as_py())


def _digests(platform: Platform, progress: Progress) -> dict[str, str]:
    """Read all that a running platform writes."""
    names = sorted({one.name for one in platform.collections() if is_watched(one.name)})
    found = {}
    for name in names:
        progress(0, f"looking for changes in {name}")
        found[name] = platform.digest(name)
    return found


def _demand_same(before: Mapping[str, str], after: Mapping[str, str], when: str, hint: str) -> None:
    changed = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
    if changed:
        raise PermanentError("switch", SUBJECT, f"{', '.join(changed)} changed {when}", hint)
