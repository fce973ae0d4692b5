"""Read the WAL in a pgBackRest repository through `LogArchive`, the interface that Tiering's restore code uses."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import PurePosixPath
from typing import Any, override

from tiering.backup.catalogue import Catalogue
from tiering.backup.past.vault import PastVault
from tiering.backup.plan import wal
from tiering.backup.plan.cutoff import select_held_ranges
from tiering.backup.plan.pgbackrest import find_inherited_ranges
from tiering.backup.postgres.pgbackrest.records import repository_of
from tiering.backup.postgres.wal.archive import STORE, LogArchive, segment_bytes_of
from tiering.backup.stores.postgres.wal import HISTORY_NAME, parse_segment_name, segment_name
from tiering.model.backup import Backup, LogRange, StoredObject, lsn_number, lsn_text

_SEGMENT_FILE = re.compile(r"([0-9A-F]{24})-[0-9a-f]{40}(\.(gz|bz2|lz4|zst))?")


class RepositoryArchive(LogArchive):
    """Reads the WAL that a pgBackRest repository holds for the cluster from which a backup was taken.

    If `begins` is given, the WAL directories before that LSN are not listed.
    """

    def __init__(self, catalogue: Catalogue, backup: Backup, timeline: int = 0, begins: int | None = None) -> None:
        self._repository = repository_of(backup)
        self._directory = str(backup.facts["archive_path"])
        system_id = str(backup.facts["system_id"])
        super().__init__(catalogue, backup.source, system_id, segment_bytes_of(backup), timeline, begins)

    @override
    def read_pieces(self, timeline: int, begins: int) -> Iterator[tuple[int, bytes]]:
        if span := self._longest_ranges.get((timeline, begins)):
            segment = self._repository.read_segment(span.stored.name, self.segment_bytes)
            yield begins, segment[: lsn_number(span.ends) - begins]

    @override
    def _list_ranges(self) -> None:
        segments = []
        histories = {}
        for path, stat in self._list_files().items():
            name = PurePosixPath(path).name
            if match := HISTORY_NAME.fullmatch(name):
                histories[int(match[1], 16)] = self._repository.read_file(path).decode(errors="replace")
            elif match := _SEGMENT_FILE.fullmatch(name):
                timeline, begins = parse_segment_name(match[1], self.segment_bytes)
                positions = lsn_text(begins), lsn_text(begins + self.segment_bytes)
                stored = StoredObject(path, self.segment_bytes, stat["size"], "")
                stored_at = datetime.fromtimestamp(stat["time"], UTC)
                segments.append(LogRange(STORE, self.source, self.incarnation, timeline, *positions, stored, stored_at))
        if isinstance(self.catalogue.vault, PastVault):
            segments = select_held_ranges(segments, self.catalogue.vault.at)
        self.histories = wal.with_ancestors(histories)
        self.ranges = segments + find_inherited_ranges(segments, self.histories)
        # In this order, the longest of the ranges with the same start is the one that stays in `_longest_ranges`.
        self.ranges.sort(key=lambda span: lsn_number(span.ends))
        self.spans = wal.merge_spans(self.ranges)
        self._longest_ranges = {(span.timeline, lsn_number(span.begins)): span for span in self.ranges}

    def _list_files(self) -> dict[str, dict[str, Any]]:
        files = self._repository.list_paths(self._directory, is_recursive=self.begins is None)
        if self.begins is not None:
            # A directory is named after the timeline and the upper half of the LSN.
            first = segment_name(0, self.begins, self.segment_bytes)[8:16]
            for path, stat in list(files.items()):
                if stat["type"] == "path" and path[-8:] >= first:
                    files |= self._repository.list_paths(path)
        return files
