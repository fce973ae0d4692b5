"""Restore backups to temporary servers, from which a repair reads the earlier rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime

from tiering import errors
from tiering.backup import RestoredStore, StoreBackups, consistent_at, sources_of
from tiering.backup.api import backups_of, open_configured_catalogue, read_strategy
from tiering.model.backup import StoreName
from tiering.model.text import format_time


@contextmanager
def restore_stores(names: Sequence[StoreName], at: datetime) -> Iterator[list[RestoredStore]]:
    """Restore the named databases to temporary servers as of `at`, and yield them. They are removed on exit.

    Raises NotFound if no backup reaches that time.
    """
    settings, catalogue = open_configured_catalogue()
    with ExitStack() as cleanup:
        copies = []
        for name in names:
            for source in sources_of(settings, name):
                backups = backups_of(catalogue, name, source, settings.scratch_dir)
                try:
                    copy = cleanup.enter_context(backups.restore_to_scratch(at))
                except errors.NotFound:
                    if name is not StoreName.MONGODB or name in read_strategy(settings).archived:
                        raise
                    copy = cleanup.enter_context(backups.restore_to_scratch(_find_last_dump(backups, at)))
                copies.append(copy)
            at = copies[0].at  # a dump is older than requested, and the ledger has to describe that state
        yield copies


def _find_last_dump(backups: StoreBackups, at: datetime) -> datetime:
    """Return the time of the last MongoDB dump up to `at`, for a replica set whose oplog is not archived."""
    times = [consistent_at(entry.backup) for entry in backups.snapshots()]
    if min(times) > at:
        cause = f"the oldest backup is from {format_time(min(times))}, which is after the time that you chose"
        raise errors.NotFound(
            "repair from", backups.subject, cause, "If the mistake happened after that backup, choose a later time."
        )
    return max(time for time in times if time <= at)
