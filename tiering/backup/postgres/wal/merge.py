"""Merge the small objects of each archived WAL segment into one, so that a restore needs few requests.

A merged object is read back before its inputs are deleted. The inputs can remain after a crash between these two steps,
or because S3 Object Lock protects them. Readers skip such leftovers. Only a merge pass over the whole archive tries
again to delete them.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby

from tiering.backup.catalogue import Catalogue
from tiering.backup.past.merges import record_merge
from tiering.backup.plan import wal
from tiering.backup.postgres.wal.archive import READERS, STORE
from tiering.backup.recent_ranges import RecentRanges
from tiering.errors import KeyMissing, PermanentError
from tiering.model.backup import LogRange, lsn_number

SMALL_COUNT_MAX = 120
_DELETE_BATCH = 500


def merge_small_ranges(
    catalogue: Catalogue, source: str, incarnation: str, segment_bytes: int, recent: RecentRanges | None = None,
    since: tuple[int, str] | None = None,
) -> int:  # fmt: skip
    """Merge the small archived objects of each finished or fragmented WAL segment; return how many were replaced.

    `since` is the (timeline, LSN) of the first segment to consider. Without it, the whole archive is listed.
    """
    recent = recent or RecentRanges()
    listing = catalogue.iter_logs(STORE, source, incarnation, since)
    deletes_leftovers = since is None
    obsolete: list[str] = []
    count = 0
    for _, group in groupby(listing, key=lambda span: (span.timeline, lsn_number(span.begins) // segment_bytes)):
        ranges = list(group)
        if deletes_leftovers and (leftovers := wal.superseded_ranges(ranges)):
            # The range that contains them may come from archive_command or a backup, which record nothing.
            record_merge(catalogue.vault, leftovers)
            obsolete += [span.stored.name for span in leftovers]
        for run in wal.choose_merges(ranges, segment_bytes, SMALL_COUNT_MAX):
            # Ranges under a lost key stay as they are, and must not keep later segments from being merged.
            with suppress(KeyMissing):
                _store_merged(catalogue, run, segment_bytes, recent)
                obsolete += [span.stored.name for span in run]
                count += len(run)
        if len(obsolete) >= _DELETE_BATCH:
            # Locks expire in the order of the objects' ages, so the later leftovers are locked too.
            if not _delete_until_locked(catalogue, obsolete):
                deletes_leftovers = False
            obsolete = []
    _delete_until_locked(catalogue, obsolete)
    return count


def _store_merged(catalogue: Catalogue, run: tuple[LogRange, ...], segment_bytes: int, recent: RecentRanges) -> None:
    def read_range(span: LogRange) -> bytes:
        return recent.pop(span.stored.name) or catalogue.vault.read(span.stored.name, limit=segment_bytes)

    first = run[0]
    buffer = bytearray()
    with ThreadPoolExecutor(READERS, "log") as pool:
        for span, data in zip(run, pool.map(read_range, run), strict=True):
            overlap_bytes = lsn_number(first.begins) + len(buffer) - lsn_number(span.begins)
            buffer += data[overlap_bytes:]
    range_key = (first.source, first.incarnation, first.timeline, first.begins, run[-1].ends)
    merged_name = catalogue.put_log(STORE, *range_key, bytes(buffer))
    if catalogue.vault.read(merged_name, limit=segment_bytes) != buffer:
        raise PermanentError(
            "merge WAL",
            merged_name,
            "Tiering read the merged WAL object back, and it differs from what was written",
            "The original parts were kept. Check the disk or object store that holds the backups.",
        )
    record_merge(catalogue.vault, run)


def _delete_until_locked(catalogue: Catalogue, names: list[str]) -> bool:
    """Delete objects in batches; stop and return False if Object Lock keeps the last object of a full batch."""
    for begin in range(0, len(names), _DELETE_BATCH):
        batch = names[begin : begin + _DELETE_BATCH]
        catalogue.vault.discard(batch)
        # `discard` ignores Object Lock errors, so only a listing shows that an object was locked.
        if len(batch) == _DELETE_BATCH and next(catalogue.vault.list_objects(batch[-1]), None):
            return False
    return True
