"""Check that a PostgreSQL server is the right one to back up, before its WAL is streamed or a backup is taken."""

from __future__ import annotations

from contextlib import closing, suppress

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.interface import side_copy_error
from tiering.backup.postgres.wal.archive import NEW_TIMELINE, STORE, LogArchive, store_history
from tiering.backup.primary import empty_server_error, is_confirmed
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import ServerPosition, WalStream
from tiering.errors import KeyMissing, NotFound, PermanentError
from tiering.model.backup import lsn_number, lsn_text

_RECENT_BYTES = 2 << 30
"""How much recent WAL is listed when a server is checked. The whole archive may span a month."""


def admit_server(catalogue: Catalogue, url: SecretStr, source: str, stream: WalStream) -> tuple[ServerPosition, str]:
    """Check that a PostgreSQL server may be backed up as `source`, and archive its timeline history file.

    Return the server's WAL position and the text of the history file.

    Raises:
        PermanentError: The server is a restored copy beside production or a new, empty cluster, or another server has
            archived the same timeline.
    """
    position = stream.identify()
    server = WalServer(url)
    archive_key = (STORE, source, position.system_id)
    # A side copy may be archived as a source of its own, but not where its original's timelines are.
    if server.is_side_copy():
        archived_ranges = catalogue.covered_ranges(*archive_key)
        if any(span.timeline < position.timeline for span in archived_ranges):
            raise side_copy_error(STORE, source)

    recent_ranges = catalogue.logs_from(
        *archive_key, position.timeline, lsn_text(max(0, position.flushed - _RECENT_BYTES))
    )
    if not recent_ranges and _is_new_cluster(catalogue, source, position) and not server.has_application_rows():
        raise empty_server_error(STORE, source)

    history = stream.history(position.timeline) if position.timeline > 1 else ""
    if history:
        store_history(catalogue, source, position.system_id, position.timeline, history)

    # A clone, or a server that was rolled back to a disk snapshot, keeps the system identifier and the timeline. Only
    # the bytes of its WAL reveal it.
    if ends := max((lsn_number(span.ends) for span in recent_ranges), default=0):
        # If the server has recycled the segment, or the key is lost, there is nothing to compare.
        with suppress(NotFound, KeyMissing):
            _compare_last_segment(catalogue, url, source, position, min(ends, position.flushed))
    return position, history


def _is_new_cluster(catalogue: Catalogue, source: str, position: ServerPosition) -> bool:
    """Return whether all existing backups are of other clusters, and this cluster is not confirmed as primary."""
    system_ids = {backup.incarnation for backup in catalogue.backups(STORE, source) if backup.incarnation}
    if not system_ids or position.system_id in system_ids:
        return False
    return not is_confirmed(catalogue, STORE, source, position.system_id)


def _compare_last_segment(
    catalogue: Catalogue, url: SecretStr, source: str, position: ServerPosition, ends: int
) -> None:
    """Raise PermanentError if the server's WAL differs from the archive in their last common segment.

    This keeps the WAL of two servers from being mixed.
    """
    segment_bytes = WalServer(url).segment_bytes()
    begins = (ends - 1) - (ends - 1) % segment_bytes
    archive = LogArchive(catalogue, source, position.system_id, segment_bytes, position.timeline, begins)
    pieces = [
        (start, data[: ends - start]) for start, data in archive.read_pieces(position.timeline, begins) if start < ends
    ]

    server_wal = bytearray()
    with closing(WalStream(url, "tiering check")) as stream:
        stream.start(None, begins, position.timeline)
        while stream.position < ends:
            server_wal += stream.read(0.05)

    for start, data in pieces:
        if server_wal[start - begins : start - begins + len(data)] != data:
            cause = (
                f"the server's WAL after {lsn_text(start)} differs from what is archived for timeline "
                f"{position.timeline}"
            )
            hint = f"This server is a copy of the original, or was rolled back to a snapshot. {NEW_TIMELINE}"
            raise PermanentError("archive", f"{STORE}/{source}", cause, hint)
