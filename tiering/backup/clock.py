"""Timestamps that backup retention remembers between runs, stored in the names of empty objects.

clock/<store>/<source>/expired-<time>                   the last run that expired something
clock/<store>/<source>/window-<time>                    the start of the PITR window when WAL or oplog last expired
clock/<store>/<source>/future-<furthest date>-<time>    a run that found dates in the future
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from tiering.backup.plan.timelines import EARLIEST
from tiering.backup.vault.encrypted import Vault
from tiering.errors import AlreadyExists
from tiering.model.backup import CLOCK_AHEAD_MAX, StoreName

_NAME_TIME = "%Y%m%dT%H%M%S.%fZ"


@dataclass(frozen=True)
class ClockRecords:
    """Reads and writes the timestamps that retention remembers for one backed-up server or directory."""

    vault: Vault
    store: StoreName
    source: str

    def last_expiry(self, now: datetime) -> datetime:
        """Return when the retention job last deleted old backup data. Recorded times later than `now` are ignored."""
        return max((at for (at,) in self._read("expired").values() if at <= now), default=EARLIEST)

    def record_expiry(self, now: datetime) -> list[str]:
        """Record that the retention job is about to delete old backup data.

        Return the names of the objects that record other runs, which the caller can now delete.
        """
        self._write("expired", now)
        return [name for name, (at,) in self._read("expired").items() if at != now]

    def window_start(self) -> datetime:
        """Return where the point-in-time recovery window began when old WAL or oplog was last deleted.

        Gaps in the archive before that time are intentional.
        """
        return max((at for (at,) in self._read("window").values()), default=EARLIEST)

    def record_window_start(self, start: datetime, now: datetime) -> list[str]:
        """Record the start of the point-in-time recovery window, before older WAL or oplog is deleted.

        Return the names of the objects that record outdated start times, which the caller can now delete.
        """
        self._write("window", start)
        records = self._read("window")
        # The latest start is kept, because a longer window in the policy does not bring expired ranges back. A start in
        # the future came from a wrong clock, and is discarded.
        latest = max(at for (at,) in records.values() if at <= now)
        return [name for name, (at,) in records.items() if at != latest]

    def future_dates(self) -> dict[datetime, datetime]:
        """Return the future dates that the retention job has seen on backups, each with the time when it was seen.

        Such dates come from a wrong clock. Each run of the job records only the latest date that it finds.
        """
        return {furthest: noticed_at for furthest, noticed_at in self._read("future").values()}

    def record_future(self, furthest: datetime, now: datetime) -> None:
        """Record that a backup or a piece of WAL or oplog is dated `furthest`, if that date is in the future.

        Nothing is recorded if the same date or a later date has been recorded before.
        """
        if furthest - now > CLOCK_AHEAD_MAX and all(known_date < furthest for known_date in self.future_dates()):
            self._write("future", furthest, now)

    def _read(self, kind: str) -> dict[str, list[datetime]]:
        prefix = self._prefix(kind)
        times = {}
        for stat in self.vault.list_objects(prefix):
            texts = stat.key.removeprefix(prefix).split("-")
            times[stat.key] = [datetime.strptime(text, _NAME_TIME).replace(tzinfo=UTC) for text in texts]
        return times

    def _write(self, kind: str, *times: datetime) -> None:
        with suppress(AlreadyExists):
            self.vault.put(self._prefix(kind) + "-".join(f"{at.astimezone(UTC):{_NAME_TIME}}" for at in times), b"")

    def _prefix(self, kind: str) -> str:
        return f"clock/{self.store}/{self.source}/{kind}-"
