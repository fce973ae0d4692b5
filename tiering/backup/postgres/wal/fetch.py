"""Fetch archived WAL files for PostgreSQL's `restore_command`, and distinguish a missing file from a failure.

If the command exits with a code from 1 to 125 twice in a row, PostgreSQL assumes that the WAL has ended, and promotes
the server. The command therefore exits with 1 only if the bucket was reachable and has no later WAL. Any other failure
aborts recovery, which can then be restarted.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import LSN_MAX, WalRange, covered_until
from tiering.backup.postgres.wal.archive import (
    RESERVED_HISTORY,
    STORE,
    LogArchive,
    newest_backup,
    read_histories,
    segment_bytes_of,
    write_private_file,
)
from tiering.backup.stores.postgres.tablespaces import find_tablespaces, is_used_by_other_server
from tiering.backup.stores.postgres.wal import HISTORY_NAME, SEGMENT_NAME, parse_segment_name, read_system_id
from tiering.errors import NotFound, PermanentError, TransientError
from tiering.model.backup import Backup

ABORT_RECOVERY = 200
ATTEMPTS = 5
_PAUSE_SECONDS = 1.0


def fetch_wal_file(catalogue: Catalogue, source: str, name: str, path: Path) -> bool:
    """Write a WAL segment or history file to `path`. Return False if the archive ends before it.

    Raises:
        TieringError: the bucket is unreachable, the file is damaged, the archive has a gap there, or replaying it would
            write into another server's tablespace.
    """
    for attempt in range(1, ATTEMPTS):
        with suppress(TransientError):
            return _fetch_once(catalogue, source, name, path)
        time.sleep(_PAUSE_SECONDS * attempt)
    return _fetch_once(catalogue, source, name, path)


def _fetch_once(catalogue: Catalogue, source: str, name: str, path: Path) -> bool:
    # PostgreSQL asks for the file in pg_wal, directly below the data directory.
    data_directory = path.parent.parent
    backup = _find_cluster_backup(catalogue, source, data_directory)
    segment_bytes = segment_bytes_of(backup)
    if history := HISTORY_NAME.fullmatch(name):
        texts = read_histories(catalogue, source, backup.incarnation)
        timeline = int(history[1], 16)
        text = texts.get(timeline)
        if text is None and 1 < timeline < max(texts, default=0):
            text = RESERVED_HISTORY
        if text is not None:
            write_private_file(path, text.encode())
        return text is not None
    if not SEGMENT_NAME.fullmatch(name):
        return False

    timeline, begins = parse_segment_name(name, segment_bytes)
    archive = LogArchive(catalogue, source, backup.incarnation, segment_bytes, timeline, begins)
    reach = covered_until(archive.spans, [WalRange(timeline, 0, LSN_MAX)], begins)
    has_later_wal = any(spans[-1][1] > max(reach, begins) for spans in archive.spans.values())
    if reach == begins and not has_later_wal:
        return False
    # Only the archive's last segment may be partial. PostgreSQL would take the zeros of a gap for the end of the WAL,
    # and promote without the later commits.
    if reach < begins + segment_bytes and has_later_wal:
        raise NotFound(
            "fetch", name, "the archived WAL has a gap in this segment", "Choose a recovery target before the gap."
        )

    data = _assemble_segment(archive, begins)
    ends = begins + segment_bytes
    for record in find_tablespaces(data, lambda: _assemble_segment(replace(archive, begins=ends), ends)):
        # The WAL is not redirected as in a restore: a standby mixes these segments with those that it streams.
        if is_used_by_other_server(record, data_directory):
            cause = f"this WAL segment creates tablespace {record.oid} in {record.location}, which another server uses"
            hint = (
                "Use `tiering restore --store postgresql --to TIME --into DIR`, which keeps tablespaces inside "
                "the data directory. Alternatively, recover on another machine."
            )
            raise PermanentError("fetch", name, cause, hint)
    write_private_file(path, data)
    return True


def _find_cluster_backup(catalogue: Catalogue, source: str, data_directory: Path) -> Backup:
    """Return the newest backup of the PostgreSQL cluster that a data directory belongs to.

    The records of older backups are not read.
    """
    try:
        system_id = read_system_id(data_directory)
    except NotFound:  # outside a data directory, the primary's cluster is meant
        return newest_backup(catalogue, source)
    for entry in catalogue.newest_first(STORE, source):
        if entry.backup.incarnation == system_id:
            return entry.backup
    return newest_backup(catalogue, source, system_id)  # raises the error that says why there is none


def _assemble_segment(archive: LogArchive, begins: int) -> bytes:
    data = bytearray(archive.segment_bytes)
    for start, piece in archive.read_pieces(archive.timeline, begins):
        data[start - begins : start - begins + len(piece)] = piece
    return bytes(data)
