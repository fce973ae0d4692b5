"""Take a logical backup by streaming pg_dump's output for each configured database to the backup repository.

backups/postgresql/<source>/<backup id>/manifest          a `DumpedDatabase` per database, hot tier first
backups/postgresql/<source>/<backup id>/dump-<n>.<part>   one database's dump, in pg_dump's custom format
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from typing import cast

from pydantic import SecretStr

from tiering import errors
from tiering.backup.catalogue import Catalogue, Progress, new_backup_id
from tiering.backup.plan.dumps import FORMAT_VERSION, DumpedDatabase, manifest_to_json
from tiering.backup.plan.source_inventory import describe_names
from tiering.backup.source_inventory import save_source_inventory
from tiering.backup.sources import MAIN
from tiering.backup.stores.postgres.dump_programs import open_dump
from tiering.backup.stores.postgres.dump_snapshot import describe_database, hash_in_background, hold_snapshots
from tiering.backup.stores.postgres.programs import PgTools, find_programs, major_version
from tiering.backup.stores.postgres.source_reading import list_databases, read_snapshots
from tiering.backup.vault.encrypted import ReadableStream
from tiering.context import load_policies
from tiering.embedded import StackError, find_postgres_bin
from tiering.model import Dataset
from tiering.model.backup import LOGICAL_SUFFIX, OMITTED, Backup, BackupKind, StoredObject, StoreName
from tiering.model.text import plural
from tiering.settings import Settings
from tiering.stores.activity import record_store_call
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres

log = logging.getLogger(__name__)

CONSISTENCY = "a logical backup of one snapshot. There is no PITR, so a recovery loses the writes since the last backup"
_NAMES_MAX = 10


def take_dump(catalogue: Catalogue, settings: Settings, source: str, now: datetime, progress: Progress) -> Backup:
    """Back up a server's configured databases with pg_dump, and add the backup to the catalogue.

    Raises:
        LeaseHeld: Another backup of this server is running.
        AccessDenied: Tiering's role cannot read a table that the policy file lists.
        CommitConflict: Running moves or a schema migration prevented a consistent snapshot. The backup should be
            retried.
    """
    # A late or retried flow run passes its scheduled start. A recovery to that time must not get later writes.
    now = max(now, datetime.now(UTC))
    backup_id = new_backup_id(BackupKind.FULL, now) + LOGICAL_SUFFIX
    started_at = time.monotonic()
    prefix = f"backups/{StoreName.POSTGRESQL}/{source}/{backup_id}/"
    urls = database_urls(settings, source)

    def report_block(block: memoryview) -> memoryview:
        progress(len(block), backup_id)
        record_store_call()
        return block

    with catalogue.lease(StoreName.POSTGRESQL, source, "logical backup", now), ExitStack() as pools:
        datasets = tiered_datasets(settings)
        _record_migrations(settings, datasets)
        databases = [pools.enter_context(closing(Postgres(url, f"{StoreName.POSTGRESQL}/{source}"))) for url in urls]
        with hold_snapshots(databases) as snapshots:
            # Recoveries choose a dump by this time. It is read after the snapshots, so the dump has no later write.
            snapshot_at = now + timedelta(seconds=time.monotonic() - started_at)
            server_version = snapshots[0].server_version
            tools = find_dump_tools(server_version // 10_000)
            tables = [dataset.hot_table for dataset in datasets]
            manifest = [describe_database(snapshot, tables) for snapshot in snapshots]
            parts: list[StoredObject] = []
            for number, (url, snapshot, dumped) in enumerate(zip(urls, snapshots, manifest, strict=True)):
                with ExitStack() as hashing:
                    with open_dump(tools, url, snapshot, dumped) as archive:
                        # The tables are hashed while pg_dump runs, which shortens the time for which moves wait.
                        await_hashes = hashing.enter_context(hash_in_background(snapshot, dumped))
                        stream = cast(ReadableStream, archive)
                        parts += catalogue.vault.put_stream(f"{prefix}dump-{number}.", stream, report_block)
                    manifest[number] = await_hashes()
            reading = read_snapshots(snapshots, manifest)
            left_out = _list_left_out(manifest, list_databases(snapshots[0]))

        omitted = [relation for dumped in manifest for relation in dumped.omitted]
        omissions = describe_omitted(omitted)
        facts = {
            "format_version": FORMAT_VERSION,
            "server_version": server_version,
            "pg_dump_version": major_version(tools.bin),
            "consistency": CONSISTENCY + (f"; {omissions}" if omissions else ""),
            "left_out": left_out,
            OMITTED: omitted,
        }
        objects = (catalogue.vault.put(f"{prefix}manifest", manifest_to_json(manifest)), *parts)
        ended_at = now + timedelta(seconds=time.monotonic() - started_at)
        new_backup = Backup(
            backup_id=backup_id,
            store=StoreName.POSTGRESQL,
            source=source,
            kind=BackupKind.FULL,
            parent_id=None,
            incarnation="",
            began_at=snapshot_at,
            ended_at=ended_at,
            begins="",
            ends="",
            objects=objects,
            facts=facts,
        )
        new_backup = save_source_inventory(catalogue.vault, new_backup, reading, reading)
        catalogue.publish(new_backup)
    return new_backup


def _list_left_out(manifest: list[DumpedDatabase], databases: list[str]) -> list[str]:
    omitted = [relation for dumped in manifest for relation in dumped.omitted]
    other_databases = sorted(set(databases) - {dumped.name for dumped in manifest})
    return [
        *describe_names("relations that Tiering's role cannot read in full", omitted),
        *describe_names("other databases", other_databases),
        "the passwords, attributes and memberships of roles",
    ]


def database_urls(settings: Settings, source: str) -> list[SecretStr]:
    """Return the URLs of the configured databases on one PostgreSQL server, with the hot database first."""
    if source == MAIN and not settings.is_one_database:
        return [settings.hot_pg_url, settings.warm_pg_url]
    return [settings.warm_pg_url if source == "warm" else settings.hot_pg_url]


def tiered_datasets(settings: Settings) -> list[Dataset]:
    """List the policy's PostgreSQL datasets. An invalid policy gives an empty list, so that backups continue."""
    with suppress(errors.PolicyError):
        return [dataset for dataset in load_policies(settings.policies).datasets if dataset.hot == StoreName.POSTGRESQL]
    return []


def describe_omitted(relations: list[str]) -> str:
    """Describe the relations that a dump lacks; return "" if there are none."""
    names = ", ".join(relations[:_NAMES_MAX]) + (", …" if len(relations) > _NAMES_MAX else "")
    return (
        names
        and f"the backup lacks {plural(len(relations), 'relation')} that Tiering's role cannot read in full: {names}"
    )


def find_dump_tools(major: int, extensions: Collection[str] = ()) -> PgTools:
    """Find pg_dump and pg_restore of this PostgreSQL major version or a later one; raise SettingsError if missing."""
    default_bin = None
    with suppress(StackError):
        default_bin = find_postgres_bin()
    if directory := find_programs(major, default_bin, extensions):
        return PgTools(directory)
    if major_version(default_bin) > major:
        return PgTools(default_bin)
    hint = f"Run `tiering servers install`, or install PostgreSQL {major} on this machine."
    raise errors.SettingsError("find", "pg_dump", f"the programs of PostgreSQL {major} or later are missing", hint)


def _record_migrations(settings: Settings, datasets: list[Dataset]) -> None:
    """Record the latest schema changes of the application's tables in Tiering's metadata, before a dump.

    A dump does not preserve attribute numbers, so a renamed column could not be traced after a restore.
    """
    from tiering.lifecycle.definitions import require_definition
    from tiering.lifecycle.schema import record_changes  # deferred: restores need no lifecycle

    with (
        suppress(errors.PolicyError),
        open_stores(settings, load_policies(settings.policies), migrates=False) as stores,
    ):
        for dataset in datasets:
            try:
                if stores.ledger.has_moves(dataset.name):
                    require_definition(stores, dataset)
                    record_changes(stores, dataset, LOCK_TIMEOUT_MS)
            except errors.TieringError as exc:
                log.info("migrations not recorded before the backup dataset=%s cause=%s", dataset.name, exc.cause)
