"""Back PostgreSQL up: full and incremental, streamed into the vault, and published when its log is there too.

An increment rests on the newest full backup (not on the increment before it): a restore needs two links at most, and a
bad increment harms only itself. Only the parent's manifest is needed to take one, and it is an object of its own.

Does not: restore (`restore.py`), prove (`prove.py`), or choose when (`policy/backups.py`).
"""

from __future__ import annotations

import time
from contextlib import closing
from datetime import datetime, timedelta
from typing import Any

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id, no_progress
from tiering.backup.plan.incremental import parent_of_increment
from tiering.backup.plan.wal import Stretch
from tiering.backup.postgres.wal.archive import store_history, stored_until
from tiering.backup.postgres.wal.stream import fill
from tiering.backup.stores.postgres.base_backup import base_backup
from tiering.backup.stores.postgres.base_tar import HashedTar
from tiering.backup.stores.postgres.incremental import incomplete_files
from tiering.backup.stores.postgres.manifest import Manifest, parse_manifest
from tiering.backup.stores.postgres.wal import ServerPosition, WalServer, WalStream
from tiering.errors import NotFound, VerificationError
from tiering.model.backup import HAS_ALL_BLOCKS, Backup, BackupKind, StoreName, lsn_text

STREAM_SECONDS = 5.0
"""How long the log stream has to bring a backup's log before the backup fetches it itself."""

_POLL_SECONDS = 0.2


def backup(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    kind: BackupKind,
    now: datetime,
    progress: Progress = no_progress,
) -> Backup:
    """Take a backup; it exists once this returns.

    The user of `url` may replicate, and read pg_settings and the list of databases. A full backup is taken where an
    increment has nothing to rest on, or the server left blocks out of it.

    Raises:
        LeaseHeld: another backup of this server is being taken.
        NotFound: the log of the backup cannot be had.
        Unsupported: the server is too old for increments.
        PermanentError: the server cannot be backed up so: it has tablespaces, or does not summarise its log.
    """
    with catalogue.lease(StoreName.POSTGRESQL, source, f"{kind} backup", now):
        parent = None
        server = WalServer(url)
        facts = server.facts()
        here = _identify(catalogue, url, source)
        if kind is BackupKind.INCREMENTAL:
            entries = catalogue.entries(StoreName.POSTGRESQL, source)
            parent = parent_of_increment(entries, source, here.system_id, here.timeline, facts)
        try:
            return _take(catalogue, url, source, parent, facts, here, now, progress)
        except _BlocksLeftOut as left_out:
            progress(0, str(left_out))
            return _take(catalogue, url, source, None, facts, here, now, progress)


class _BlocksLeftOut(Exception):
    """The server made an increment that must not be kept."""


def _take(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    parent: Backup | None,
    facts: dict[str, Any],
    here: ServerPosition,
    now: datetime,
    progress: Progress,
) -> Backup:
    """Take an increment on `parent`, or a full backup where there is none.

    Raises:
        _BlocksLeftOut: the increment lacks blocks.
    """
    began = time.monotonic()
    kind = BackupKind.INCREMENTAL if parent else BackupKind.FULL
    server = WalServer(url)
    backup_id = new_backup_id(kind, now)
    prefix = f"backups/{StoreName.POSTGRESQL}/{source}/{backup_id}/"
    known = catalogue.vault.fetch(parent.objects[0]) if parent else None
    tar = HashedTar(lambda count: progress(count, backup_id), backup_id)
    with base_backup(url, backup_id, known) as stream:
        parts = catalogue.vault.put_stream(f"{prefix}base.", stream, tar.keep)
        listed, end = tar.end(stream.manifest())
    facts = facts | {"server_ended_at": server.now().isoformat()}
    manifest = parse_manifest(listed, backup_id)
    stretch = _stretch(manifest, here, backup_id)
    if parent:
        if lacking := incomplete_files(server, tar.sent, parent, stretch.timeline, stretch.begins):
            raise _BlocksLeftOut(
                f"a full backup instead: the server left blocks of {len(lacking)} files out of the increment"
            )
        facts[HAS_ALL_BLOCKS] = True
    parts += (catalogue.vault.put(f"{prefix}base.{len(parts):05d}", end),)
    kept = catalogue.vault.put(f"{prefix}manifest", listed)
    _await_log(catalogue, url, source, here, stretch, int(facts["wal_segment_bytes"]), progress)
    ended_at = now + timedelta(seconds=time.monotonic() - began)
    facts |= {"timeline": stretch.timeline, "file_count": len(manifest.files), "file_bytes": manifest.size_bytes}
    taken = Backup(
        backup_id, StoreName.POSTGRESQL, source, kind, parent.backup_id if parent else None, here.system_id, now,
        ended_at, lsn_text(stretch.begins), lsn_text(stretch.ends), (kept, *parts), facts,
    )  # fmt: skip
    catalogue.publish(taken)
    return taken


def _identify(catalogue: Catalogue, url: SecretStr, source: str) -> ServerPosition:
    """Ask who the server is, and keep the history of its timeline: a restore on it needs that."""
    with closing(WalStream(url, "tiering backup")) as stream:
        here = stream.identify()
        if here.timeline > 1:
            text = stream.history(here.timeline)
            store_history(catalogue, source, here.system_id, here.timeline, text)
    return here


def _stretch(manifest: Manifest, here: ServerPosition, backup_id: str) -> Stretch:
    """Return the log that makes the backup consistent.

    Raises:
        VerificationError: the server was exchanged or promoted while it was read.
    """
    is_same = manifest.system_id in ("", here.system_id)
    if not is_same or len(manifest.ranges) != 1 or manifest.ranges[0].timeline != here.timeline:
        raise VerificationError("back up", backup_id, "the server changed its history meanwhile", "Back up again.")
    return manifest.ranges[0]


def _await_log(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    here: ServerPosition,
    stretch: Stretch,
    segment_bytes: int,
    progress: Progress,
) -> None:
    """Wait until the vault has the backup's log; fetch it from the server where no stream brings it.

    Why before publishing: a backup without its last byte of log cannot be started at all.
    """

    def is_there() -> bool:
        begins = stretch.begins - stretch.begins % segment_bytes
        return stored_until(catalogue, source, here.system_id, stretch.timeline, begins) >= stretch.ends

    deadline = time.monotonic() + STREAM_SECONDS
    while not is_there():
        if time.monotonic() > deadline:
            progress(0, "fetching its log: no stream brings it")
            fill(catalogue, url, source, here.system_id, stretch)
            if not is_there():
                hint = "Run `tiering stream postgresql`."
                raise NotFound("back up", source, f"its log up to {lsn_text(stretch.ends)} is not stored", hint)
            return
        time.sleep(_POLL_SECONDS)
