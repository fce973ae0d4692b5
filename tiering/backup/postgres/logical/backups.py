"""Back up and restore PostgreSQL with pg_dump (logical backups).

Each backup is a snapshot of one moment, and is restored into empty databases on a running server.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import override

from pydantic import SecretStr

from tiering import errors
from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.hints import LIST_BACKUPS_HINT
from tiering.backup.interface import (
    LATEST,
    Details,
    RestoredStore,
    RestoreRequest,
    RestoreResult,
    StoreBackups,
    verify_objects,
)
from tiering.backup.plan.dumps import DumpedDatabase, DumpUse, parse_dump_manifest
from tiering.backup.postgres.external_configuration import list_left_out
from tiering.backup.postgres.logical.take import database_urls, describe_omitted, find_dump_tools, take_dump
from tiering.backup.source_inventory import compare_with_source
from tiering.backup.sources import POSTGRES_SCHEMES
from tiering.backup.stores.postgres.dump_programs import DumpArchive
from tiering.backup.stores.postgres.dump_restore import (
    SCRATCH_HINT,
    connect_autocommit,
    require_destination,
    restore_dump,
)
from tiering.backup.stores.postgres.scratch_databases import create_scratch_database, url_of_database
from tiering.backup.stores.postgres.source_reading import measure_dumped_tables
from tiering.embedded import LocalScratchPostgres, StackError
from tiering.model.backup import UNREFRESHED, Backup, BackupKind, BackupState, CatalogueEntry, StoreName
from tiering.model.recovery import Defect
from tiering.model.text import TimeStyle, format_time, plural
from tiering.policy.instants import EXAMPLE, parse_instant
from tiering.settings import Settings, load_recovery_settings, load_settings
from tiering.stores.postgres.urls import parse_url

log = logging.getLogger(__name__)

_LIST_HINT = LIST_BACKUPS_HINT
_REMARKS_MAX = 20


class LogicalBackups(StoreBackups):
    """The logical backups of one PostgreSQL server. Destinations are the URLs of empty databases."""

    store = StoreName.POSTGRESQL
    is_logical = True

    @override
    def take(self, settings: Settings, url: SecretStr, kind: BackupKind, now: datetime, progress: Progress) -> Backup:
        if kind is not BackupKind.FULL:
            hint = f"Remove `{kind}` from the policy file, and schedule `full` as often as the RPO needs."
            raise errors.Unsupported(
                "back up",
                self.subject,
                "this server's backups are logical (pg_dump), and logical backups are always full",
                hint,
            )
        return take_dump(self.catalogue, settings, self.source, now, progress)

    @override
    def prove(self, backup: Backup, now: datetime, progress: Progress = no_progress) -> Details:
        """Test a pg_dump backup by restoring it into temporary databases and comparing each table's checksum.

        The restore also builds every index and constraint.
        """
        with self.catalogue.record_check(backup, BackupState.PROVEN, now) as details:
            manifest = read_manifest(self.catalogue, backup)
            with self._open_scratch(manifest) as urls:
                remarks = self._restore_databases(backup, manifest, urls, DumpUse.SCRATCH, details)
                table_bytes: dict[str, int] = {}
                for dumped, url in zip(manifest, urls, strict=True):
                    with connect_autocommit(url, backup.backup_id) as connection:
                        table_bytes |= measure_dumped_tables(connection, dumped.name)
            empty_views = [remark for remark in remarks if remark.startswith(UNREFRESHED)]
            empty_views = self.catalogue.without_allowed(self.store, empty_views)
            details.update(compare_with_source(self.catalogue.vault, backup, table_bytes, "byte", empty_views))
            row_counts = _row_counts(manifest)
            details.update(databases=len(manifest), relations=len(row_counts), rows=sum(row_counts), remarks=remarks)
            details.update(objects=len(backup.objects), bytes=backup.size_bytes)
        return details

    @override
    def restore(self, request: RestoreRequest) -> RestoreResult:
        backup = self._choose_backup(request)
        manifest = read_manifest(self.catalogue, backup)
        urls = self._require_destinations(request.into, manifest)
        use = DumpUse.SIDE_COPY if request.is_side_copy else DumpUse.PRIMARY
        remarks = self._restore_databases(backup, manifest, urls, use)
        row_counts = _row_counts(manifest)
        summary = f"{plural(sum(row_counts), 'row')} in {plural(len(row_counts), 'table')}, verified"
        summary += f", as of {format_time(backup.began_at, TimeStyle.SECOND)}, from backup {backup.backup_id}"
        omissions = describe_omitted([relation for dumped in manifest for relation in dumped.omitted])
        return RestoreResult("; ".join(filter(None, [summary, omissions, *remarks])), omitted=backup.omitted)

    @override
    def describe_contents(self, place: str) -> str | None:
        """Return None if the destination databases are empty, and raise an error otherwise.

        A pg_dump backup never overwrites existing data, even with approval.
        """
        self._require_destinations(place, read_manifest(self.catalogue, self.newest_entry().backup))
        return None

    @override
    def check_recovery(self, at: datetime, place: str) -> list[str]:
        """Return a warning that the recovery loses every write made since the dump."""
        backup = self.newest_entry(at).backup
        backup_time = format_time(backup.began_at, TimeStyle.SECOND)
        return [f"{self.subject} returns to {backup_time}: {backup.facts['consistency']}."]

    @override
    def redact(self, place: str) -> str:
        return super().redact(place).partition("?")[0]  # a parameter may be the password

    @override
    @contextmanager
    def restore_to_scratch(self, at: datetime) -> Iterator[RestoredStore]:
        backup = self.newest_entry(at).backup
        manifest = read_manifest(self.catalogue, backup)
        with self._open_scratch(manifest) as urls:
            self._restore_databases(backup, manifest, urls, DumpUse.SCRATCH)
            databases = {"hot_pg": urls[0], "warm_pg": urls[-1]}
            remarks = [f"not in the backup: {omission}" for omission in list_left_out(backup)]
            yield RestoredStore(
                self.store, self.source, backup.began_at, urls[0], None, backup.backup_id, {}, databases, remarks
            )

    @override
    def check(self, restored: RestoredStore) -> Sequence[Defect]:
        """Return no defects: restoring a pg_dump backup already compares every table with its recorded checksum."""
        return ()

    @override
    def snapshots(self) -> list[CatalogueEntry]:
        entries = [entry for entry in self.catalogue.usable_entries(self.store, self.source) if entry.backup.is_logical]
        if not entries:
            hint = "If the backups are physical, restore into a directory, not a URL."
            raise errors.NotFound("find", self.subject, "there is no usable logical backup", hint)
        return [entry for entry in entries if not entry.backup.is_dated_after(datetime.now(UTC))] or entries

    @override
    def newest_entry(self, at: datetime | None = None) -> CatalogueEntry:
        if self.timeline or self.cluster:
            cause = "a logical backup has no timelines or clusters"
            raise errors.BadArgument(
                "restore", self.subject, cause, "Leave out --timeline and --cluster, and choose the backup by its time."
            )
        if entries := [entry for entry in self.snapshots() if at is None or entry.backup.began_at <= at]:
            return entries[-1]
        raise errors.NotFound("find", self.subject, f"there is no logical backup from {at} or before", _LIST_HINT)

    @override
    def choose_cluster(self, at: datetime | None) -> str:
        # A dump has no cluster. The operator's choice is passed on, so that `newest_entry` refuses it.
        return self.cluster

    @override
    def check_archive(self, newest: Backup, url: SecretStr, now: datetime, max_lag: timedelta) -> list[str]:
        return ["the policy has `log: continuous`, but the backups are logical and have no PITR; run `tiering doctor`"]

    def _choose_backup(self, request: RestoreRequest) -> Backup:
        at = None if request.to == LATEST else parse_instant(request.to, f"Write {LATEST}, or {EXAMPLE}.")
        if request.backup_id is None:
            return self.newest_entry(at).backup
        backup = self.catalogue.entry(request.backup_id).backup
        if not backup.is_logical or backup.source != self.source or (at and at < backup.began_at):
            cause = f"this backup is not a logical backup of {self.subject} from before the target time of the restore"
            raise errors.BadArgument(
                "restore",
                backup.backup_id,
                cause,
                f"Choose a pg_dump backup of this server that was taken before the time in --to. {_LIST_HINT}",
            )
        return backup

    def _require_destinations(self, place: str, manifest: Sequence[DumpedDatabase]) -> list[SecretStr]:
        """Return the URL of an empty database for each dumped database.

        If `place` is the configured hot URL, the configured warm database is the second destination.
        """
        if not place.startswith(POSTGRES_SCHEMES):
            hint = "Specify an empty database on a running server, as postgresql://… or env:NAME."
            raise errors.BadArgument(
                "restore",
                self.subject,
                "this server's backups are logical (pg_dump), and need a URL of a database as the destination",
                hint,
            )
        url = SecretStr(place)
        names = parse_url(url, "the destination").get("dbname", "").split(",")
        urls = [url_of_database(url, name) for name in dict.fromkeys(names) if name]
        with suppress(errors.SettingsError):  # there may be only the recovery kit
            configured_urls = database_urls(load_settings(), self.source)
            if configured_urls[0] == url:
                urls = configured_urls
        if len(urls) != len(manifest):
            cause = f"the backup has {plural(len(manifest), 'database')}, but the destination URL lists {len(urls)}"
            path = ",".join(f"new_{dumped.name}" for dumped in manifest)
            raise errors.BadArgument(
                "restore", self.subject, cause, f"List one destination for each database, as in postgresql://…/{path}."
            )
        # All destinations are checked before the first is written, so that a refusal leaves no partial restore.
        for database_url, dumped in zip(urls, manifest, strict=True):
            require_destination(database_url, dumped)
        return urls

    def _restore_databases(
        self, backup: Backup, manifest: Sequence[DumpedDatabase], urls: Sequence[SecretStr], use: DumpUse,
        details: dict[str, object] | None = None,
    ) -> list[str]:  # fmt: skip
        """Restore every database in a dump, and return remarks for the operator.

        If `details` is given, also verify every stored part of the dump, and record the results there.
        """
        tools = find_dump_tools(int(str(backup.facts["pg_dump_version"])))
        remarks = list[str]()
        for number, (dumped, url) in enumerate(zip(manifest, urls, strict=True)):
            parts = [part for part in backup.objects if part.name.startswith(f"{backup.prefix}dump-{number}.")]
            # pg_restore runs three times, and each run reads the table of contents from the first parts.
            vault = self.catalogue.vault.for_one_check()
            archive = DumpArchive(tools, backup.backup_id, partial(vault.stream, parts))
            remarks += restore_dump(archive, dumped, url, use, find_dump_tools)
            if details is not None:
                # pg_restore stops after the last entry that it needs, which may be before the last part.
                verify_objects(vault, replace(backup, objects=tuple(parts)), details)
        remarks.sort(key=lambda remark: not remark.startswith((UNREFRESHED, "WARNING")))  # these must not be cut off
        if len(remarks) > _REMARKS_MAX:
            log.warning("restore of %s: %s", backup.backup_id, "; ".join(remarks[_REMARKS_MAX:]))
        return remarks[:_REMARKS_MAX]

    @contextmanager
    def _open_scratch(self, manifest: Sequence[DumpedDatabase]) -> Iterator[list[SecretStr]]:
        with ExitStack() as cleanup:
            server_url = load_recovery_settings().scratch_pg_url or self._start_local_server(manifest, cleanup)
            yield [cleanup.enter_context(create_scratch_database(server_url, dumped)) for dumped in manifest]

    def _start_local_server(self, manifest: Sequence[DumpedDatabase], cleanup: ExitStack) -> SecretStr:
        if any(dumped.has_timescale for dumped in manifest):
            raise errors.SettingsError(
                "test-restore",
                self.subject,
                "the test restore of this backup needs a server with TimescaleDB",
                SCRATCH_HINT,
            )
        extensions = {extension.name for dumped in manifest for extension in dumped.extensions if extension.is_used}
        tools = find_dump_tools(manifest[0].major_version, extensions)
        try:
            scratch = LocalScratchPostgres(self.scratch_dir, lambda *_: tools.bin)
            return cleanup.enter_context(scratch.start_empty(tools.program("initdb"))).url()
        except (StackError, errors.VerificationError) as exc:
            # The server is still empty, so its failure must not mark the backup FAILED.
            raise errors.SettingsError("start", "a scratch server", exc.cause, SCRATCH_HINT) from exc


def read_manifest(catalogue: Catalogue, backup: Backup) -> list[DumpedDatabase]:
    """Download the description of each database in a pg_dump backup. The hot (application) database comes first."""
    data = catalogue.vault.fetch(backup.objects[0])
    return parse_dump_manifest(data, backup.facts.get("format_version"), backup.backup_id)


def _row_counts(manifest: Sequence[DumpedDatabase]) -> list[int]:
    return [row_count for dumped in manifest for row_count, _ in dumped.tables.values()]
