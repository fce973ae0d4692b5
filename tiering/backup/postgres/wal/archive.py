"""Read the stored log of one PostgreSQL history: segments put together, histories, small objects merged.

Does not: stream or push (`backup/postgres/wal/stream.py`), or decide what a hole means (`backup/plan/wal.py`).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan import wal as recovery
from tiering.backup.plan.wal import Stretch
from tiering.backup.stores.postgres.wal import check_segment_bytes
from tiering.errors import AlreadyExists, NotFound, PermanentError
from tiering.model.backup import Backup, LogRange, StoreName, lsn_number, lsn_text

STORE = StoreName.POSTGRESQL
SMALL_COUNT_MAX = 120
_READERS = 8


@dataclass
class LogArchive:
    """The log of one system, as it was listed when this was made.

    `timeline` says which branch of history; 0: the newest. With `begins`, where the first segment begins that matters,
    the timeline's own log from there on is listed, and nothing else.
    """

    catalogue: Catalogue
    source: str
    incarnation: str
    segment_bytes: int
    timeline: int = 0
    begins: int | None = None

    def __post_init__(self) -> None:
        self._list()

    @cached_property
    def histories(self) -> dict[int, str]:
        """Every history file, by timeline."""
        return histories(self.catalogue, self.source, self.incarnation)

    @cached_property
    def path(self) -> tuple[Stretch, ...]:
        """The branch of history. Raises NotFound where it is not known."""
        return recovery.choose_path(self.ranges, self.histories, self.timeline)

    def covered_until(self, begins: int) -> int:
        """Return up to where the log follows from a position without a hole."""
        return recovery.covered_until(self.spans, self.path, begins)

    def pieces(self, timeline: int, begins: int) -> Iterator[tuple[int, bytes]]:
        """Read what is stored of one timeline in the segment that begins there.

        Several objects at a time: in synchronous mode a segment comes in hundreds, and a recovery waits for each.

        Raises:
            CorruptCopy: an object is not what was stored.
            NotFound: one that is listed is gone, and nothing took its place.
        """
        place = timeline, begins // self.segment_bytes
        while True:
            ranges = self._by_segment.get(place, [])
            try:
                with ThreadPoolExecutor(_READERS, "log") as pool:
                    read = list(pool.map(self._read, ranges))
                break
            except NotFound:
                self._list()  # small objects are merged meanwhile: what was listed may have become another object
                if self._by_segment.get(place, []) == ranges:
                    raise
        for span, data in zip(ranges, read, strict=True):
            if len(data) != lsn_number(span.ends) - lsn_number(span.begins):
                cause = f"it has {len(data)} bytes, and its name says {lsn_number(span.ends) - lsn_number(span.begins)}"
                raise NotFound("read", span.stored.name, cause, "Choose an earlier moment.")
            yield lsn_number(span.begins), data

    def _read(self, span: LogRange) -> bytes:
        # A segment that was switched early is nearly all zeros, and packed to next to nothing.
        return self.catalogue.vault.read(span.stored.name, most=self.segment_bytes)

    def is_whole(self, timeline: int, begins: int) -> bool:
        """Say whether every byte of a segment is stored, of one timeline."""
        stretch = Stretch(timeline, 0, recovery.END)
        return recovery.covered_until(self.spans, [stretch], begins) >= begins + self.segment_bytes

    def segment(self, begins: int) -> dict[int, bytes]:
        """Put a segment together along the path, by the timelines it is named by; zeros where nothing is stored.

        More than one where a timeline ended in it: recovery reads the newest, and the summarizer of the recovered
        server the older ones; without them it would wait for ever, and the server would keep all log from then on.

        Raises:
            NotFound: nothing of it is stored.
        """
        buffer, by_timeline = bytearray(self.segment_bytes), dict[int, bytes]()
        for stretch in self.path:
            if stretch.begins >= begins + self.segment_bytes or stretch.ends <= begins:
                continue
            is_there = False
            for start, data in self.pieces(stretch.timeline, begins):
                # A timeline's own bytes end where the next one begins; the next one repeats those before.
                kept = data[: max(0, stretch.ends - start)]
                buffer[start - begins : start - begins + len(kept)] = kept
                is_there = True
            if is_there:
                by_timeline[stretch.timeline] = bytes(buffer)
        if not by_timeline:
            hint = "Choose an earlier moment; `tiering backups` shows the gaps."
            raise NotFound("read", f"log at {lsn_text(begins)}", "nothing of it is in the bucket", hint)
        return by_timeline

    def has_switch(self, begins: int) -> bool:
        """Say whether a timeline ended inside a segment."""
        return any(begins < stretch.ends < begins + self.segment_bytes for stretch in self.path)

    def branch(self, timeline: int) -> LogArchive:
        """Open the same log along another timeline."""
        return LogArchive(self.catalogue, self.source, self.incarnation, self.segment_bytes, timeline)

    def put_histories(self, directory: Path) -> None:
        """Write every history file: PostgreSQL reads its path from them, and which number its next timeline gets."""
        for timeline, text in self.histories.items():
            write_private(directory / f"{timeline:08X}.history", text.encode())

    def _list(self) -> None:
        where = (STORE, self.source, self.incarnation)
        if self.begins is None:
            self.ranges = self.catalogue.logs(*where)
        else:
            self.ranges = self.catalogue.logs_from(*where, self.timeline, lsn_text(self.begins))
        self.spans = recovery.merge_spans(self.ranges)
        self._by_segment: dict[tuple[int, int], list[LogRange]] = {}
        obsolete = {span.stored.name for span in recovery.superseded(self.ranges)}
        for span in self.ranges:
            if span.stored.name not in obsolete:
                key = (span.timeline, lsn_number(span.begins) // self.segment_bytes)
                self._by_segment.setdefault(key, []).append(span)


def stored_until(catalogue: Catalogue, source: str, incarnation: str, timeline: int, begins: int) -> int:
    """Return up to where a server's log is stored without a hole, from the begin of a segment on.

    Why not by `LogArchive`: that lists all there is, up to a month of it.
    """
    path = recovery.parse_history(timeline, histories(catalogue, source, incarnation).get(timeline, ""))
    timelines = [stretch.timeline for stretch in path if stretch.ends > begins]
    where = (STORE, source, incarnation)
    ranges = [span for number in timelines for span in catalogue.logs_from(*where, number, lsn_text(begins))]
    return recovery.covered_until(recovery.merge_spans(ranges), path, begins)


def store_history(catalogue: Catalogue, source: str, incarnation: str, timeline: int, text: str) -> None:
    """Store a timeline's history file; a second time the same is no error.

    Raises:
        PermanentError: another server has begun a timeline of this number.
    """
    name = f"{_histories(source, incarnation)}{timeline:08x}"
    try:
        catalogue.vault.put(name, text.encode())
    except AlreadyExists:
        if catalogue.vault.read(name).decode() != text:
            hint = "Two servers were recovered from the same backup: give one of them a source of its own."
            cause = f"the bucket has another history of timeline {timeline}"
            raise PermanentError("store history", source, cause, hint) from None


def histories(catalogue: Catalogue, source: str, incarnation: str) -> dict[int, str]:
    """Read every history file of a system, by timeline."""
    prefix = _histories(source, incarnation)
    return {
        int(stat.key.removeprefix(prefix), 16): catalogue.vault.read(stat.key).decode()
        for stat in catalogue.vault.names(prefix)
    }


def merge(catalogue: Catalogue, source: str, incarnation: str, segment_bytes: int) -> int:
    """Make one object of the many small ones of a segment; return how many objects are gone.

    Each merged object is read back before those that it replaces are discarded; a crash in between leaves both, and
    the next run discards them.
    """
    ranges = catalogue.logs(STORE, source, incarnation)
    for run in recovery.choose_merges(ranges, segment_bytes, SMALL_COUNT_MAX):
        joined = bytearray()
        first = lsn_number(run[0].begins)
        for span in run:
            data = catalogue.vault.read(span.stored.name, most=segment_bytes)
            joined += data[first + len(joined) - lsn_number(span.begins) :]
        where = (source, incarnation, run[0].timeline, run[0].begins, run[-1].ends)
        merged = catalogue.put_log(STORE, *where, bytes(joined))
        if catalogue.vault.read(merged.stored.name, most=segment_bytes) != joined:
            raise PermanentError("merge log", merged.stored.name, "it is not what was stored", "Nothing was discarded.")
    obsolete = recovery.superseded(catalogue.logs(STORE, source, incarnation))
    catalogue.vault.discard([span.stored.name for span in obsolete])
    return len(obsolete)


def judge(catalogue: Catalogue, source: str, incarnation: str) -> recovery.LogReport:
    """Look for holes in a source's log, from the bucket alone."""
    return recovery.judge_log(
        catalogue.entries(STORE, source),
        catalogue.covered(STORE, source, incarnation),
        histories(catalogue, source, incarnation),
        incarnation,
    )


def _histories(source: str, incarnation: str) -> str:
    return f"history/{STORE}/{source}/{incarnation}/"


def segment_bytes_of(backup: Backup) -> int:
    """Read how long a segment of a server's log is out of its backup.

    Raises:
        CorruptCopy: PostgreSQL has no such segments.
    """
    stated = str(backup.facts.get("wal_segment_bytes"))
    return check_segment_bytes(int(stated) if stated.isdecimal() else 0, backup.backup_id)


def write_private(path: Path, data: bytes) -> None:
    """Write a file that only its owner may read."""
    with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(data)
