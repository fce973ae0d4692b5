"""Stream a full or incremental PostgreSQL base backup to the backup repository.

The backup is added to the catalogue once the WAL that it needs has been archived.

An incremental backup is based on the newest full backup, not on the previous incremental backup. A restore therefore
needs at most two backups, and a damaged incremental backup affects no other backup. Taking an incremental backup needs
only the parent's manifest, which is stored as a separate object.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from datetime import datetime, timedelta
from typing import Any

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id, no_progress
from tiering.backup.plan.incremental import select_parent
from tiering.backup.plan.wal import WalRange
from tiering.backup.postgres.external_configuration import save_configuration
from tiering.backup.postgres.wal.admit import admit_server
from tiering.backup.postgres.wal.keeper import WalKeeper, server_changed_error
from tiering.backup.source_inventory import save_source_inventory
from tiering.backup.stores.postgres.base_backup import open_base_backup
from tiering.backup.stores.postgres.base_tar import HashedTar, parse_start_lsn
from tiering.backup.stores.postgres.external_configuration import read_external_configuration
from tiering.backup.stores.postgres.incremental import incomplete_files
from tiering.backup.stores.postgres.manifest import BackupManifest, parse_manifest
from tiering.backup.stores.postgres.source_reading import read_cluster
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import ServerPosition, WalStream
from tiering.errors import StoreUnavailable
from tiering.model.backup import HAS_ALL_BLOCKS, WAL_ENDS, Backup, BackupKind, StoreName, lsn_text
from tiering.model.text import plural


def take_postgres_backup(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    kind: BackupKind,
    now: datetime,
    progress: Progress = no_progress,
) -> Backup:
    """Take a physical backup of a PostgreSQL server, and add it to the catalogue of backups.

    The user must be allowed to replicate, and to read pg_settings and the list of databases. A full backup is taken
    instead of an incremental backup if there is no parent, or if the server omits changed blocks.

    Raises:
        LeaseHeld: Another backup of this server is running.
        NotFound: The backup's WAL is not available.
        Unsupported: The server is too old for incremental backups.
        PermanentError: The server is a restored copy beside production, or has tablespaces. Also raised for an
            incremental backup if summarize_wal is off.
    """
    with catalogue.lease(StoreName.POSTGRESQL, source, f"{kind} backup", now):
        parent = None
        server = WalServer(url)
        facts = server.facts()
        with closing(WalStream(url, "tiering backup")) as stream:
            position, _ = admit_server(catalogue, url, source, stream)
        if kind is BackupKind.INCREMENTAL:
            entries = catalogue.readable_entries(StoreName.POSTGRESQL, source)
            parent = select_parent(entries, source, position.system_id, position.timeline, facts)
        try:
            return _stream_base_backup(catalogue, url, source, parent, facts, position, now, progress)
        except _MissingBlocks as exc:
            # The incremental backup was not published, so retention deletes its objects as leftovers.
            progress(0, str(exc))
            return _stream_base_backup(catalogue, url, source, None, facts, position, now, progress)


class _MissingBlocks(Exception):
    """The server omitted changed blocks from an incremental backup, which must be discarded."""


def _stream_base_backup(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    parent: Backup | None,
    facts: dict[str, Any],
    position: ServerPosition,
    now: datetime,
    progress: Progress,
) -> Backup:
    """Take an incremental backup based on `parent`, or a full backup if there is no parent."""
    started_at = time.monotonic()
    kind = BackupKind.INCREMENTAL if parent else BackupKind.FULL
    server = WalServer(url)
    configuration = read_external_configuration(url)
    before = read_cluster(url)
    backup_id = new_backup_id(kind, now)
    prefix = f"backups/{StoreName.POSTGRESQL}/{source}/{backup_id}/"
    parent_manifest = catalogue.vault.fetch(parent.objects[0]) if parent else None
    tar = HashedTar(lambda count: progress(count, backup_id), backup_id)

    # The keeper's slot is created before the backup starts, so that no checkpoint removes the backup's first WAL.
    with WalKeeper(catalogue, url, source, position, int(facts["wal_segment_bytes"]), prefix) as keeper:

        def consume_block(block: memoryview) -> memoryview:
            if not keeper.is_started:
                keeper.start(parse_start_lsn(block, backup_id))
            keeper.check()
            return tar.consume_block(block)

        with open_base_backup(url, backup_id, parent_manifest) as stream:
            parts = catalogue.vault.put_stream(f"{prefix}base.", stream, consume_block)
            manifest_data = stream.manifest()
            end = tar.finish(manifest_data)

        # Recovery targets are compared with commit times, so the backup's end is read from the server's clock.
        facts = facts | {"server_ended_at": server.now().isoformat()}
        # A restore to that time needs every earlier commit, so the WAL's end is read after the clock. After an outage,
        # both can be far beyond the backup's last record.
        flushed = keeper.read_wal_end()
        manifest = parse_manifest(manifest_data, backup_id)
        wal_range = _wal_range(manifest, position, backup_id)
        if parent:
            if bad_files := incomplete_files(server, tar.sent, parent, wal_range.timeline, wal_range.begins):
                files = plural(len(bad_files), "file")
                raise _MissingBlocks(f"taking a full backup instead: the incremental backup lacks blocks of {files}")
            facts[HAS_ALL_BLOCKS] = True

        parts += (catalogue.vault.put(f"{prefix}base.{len(parts):05d}", end),)
        manifest_object = catalogue.vault.put(f"{prefix}manifest", manifest_data)
        wal_ends = max(wal_range.ends, flushed)
        keeper.finish(WalRange(wal_range.timeline, wal_range.begins, wal_ends))
        facts[WAL_ENDS] = lsn_text(wal_ends)

    ended_at = now + timedelta(seconds=time.monotonic() - started_at)
    facts |= {"timeline": wal_range.timeline, "file_count": len(manifest.files), "file_bytes": manifest.size_bytes}
    new_backup = Backup(
        backup_id=backup_id,
        store=StoreName.POSTGRESQL,
        source=source,
        kind=kind,
        parent_id=parent.backup_id if parent else None,
        incarnation=position.system_id,
        began_at=now,
        ended_at=ended_at,
        begins=lsn_text(wal_range.begins),
        ends=lsn_text(wal_range.ends),
        objects=(manifest_object, *parts),
        facts=facts,
    )
    new_backup = save_configuration(catalogue.vault, new_backup, configuration)
    # A server that has just gone down must not cost the finished backup, which is then listed as not compared.
    with suppress(StoreUnavailable):
        new_backup = save_source_inventory(catalogue.vault, new_backup, before, read_cluster(url))
    catalogue.publish(new_backup)
    return new_backup


def _wal_range(manifest: BackupManifest, position: ServerPosition, backup_id: str) -> WalRange:
    """Return the WAL range that makes the backup consistent.

    Raises:
        VerificationError: the server was replaced or promoted during the backup.
    """
    is_same_system = manifest.system_id in ("", position.system_id)
    if not is_same_system or len(manifest.ranges) != 1 or manifest.ranges[0].timeline != position.timeline:
        raise server_changed_error(backup_id)
    return manifest.ranges[0]
