"""The last steps of a recovery, once the restored servers run: correct Tiering's metadata, and take new backups.

A new chain of heartbeat records is started too. What remains to be done is read from the servers and the backup
repository. These steps can therefore run on any machine that has the settings, and an interrupted run is finished by
repeating it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial

from pydantic import SecretStr

from tiering import errors
from tiering.backup import (
    BackupSteps,
    Catalogue,
    LakeBackups,
    StoreBackups,
    WalStream,
    addresses_of,
    find_empty_mongo_sources,
    open_catalogue,
    read_restore_phase,
    sources_of,
)
from tiering.backup import api as backup_api
from tiering.lifecycle import invalidate_cache
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName
from tiering.model.recovery import RecoveryOutcome
from tiering.process.service import Reporter
from tiering.process.waiting import wait_while
from tiering.recovery import return_to_service
from tiering.recovery.collations import describe_collation_changes
from tiering.recovery.health import inspect_source
from tiering.recovery.interim_archiver import archiving_wal
from tiering.recovery.plan.destinations import SourceHealth
from tiering.recovery.rebuild.lake import create_buckets
from tiering.recovery.return_to_service import RECONCILED_STORES, EraseAgain
from tiering.recovery.stores.postgres import is_unavailable
from tiering.settings import Settings, load_settings
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.opening import Stores
from tiering.stores.owner.ledger import is_listening
from tiering.stores.owner.plan import VAULT

log = logging.getLogger(__name__)

REPORT_SECONDS = 10.0
POLL_SECONDS = 0.2

_PGBACKREST = "A recovered PostgreSQL needs its archive_command again, and a full backup (docs/optional/pgbackrest.md)."


def finish_configured_stores(actor: str, erase_again: EraseAgain, report: Reporter) -> RecoveryOutcome:
    """Finish a recovery whose servers the operator has started. S3 buckets that were lost are restored first.

    Raises:
        StoreUnavailable: A server is not running.
        HeldError: MongoDB has not been restored.
        NotOwner: PostgreSQL has not been restored, or is a copy that may not write to the backups.
    """
    settings = load_settings()
    catalogue = open_catalogue(settings, for_transfer=True)
    for url in sources_of(settings, StoreName.POSTGRESQL).values():
        _wait_for_replay(url, report)
    _require_mongo_restored(settings, catalogue)

    with return_to_service.open_configured_stores(settings) as stores:
        stores.ownership.accepts_new_lake = True
        stores.ownership.require("finish the recovery", [VAULT], [VAULT])
        if not catalogue.backups(StoreName.LAKE, "main"):
            create_buckets(settings)
        elif refilled := LakeBackups(catalogue).refill_lost_buckets(settings, datetime.now(UTC)):
            report(f"restored the lake: {refilled}")
        return reconcile_and_back_up(settings, stores, actor, erase_again, report)


def _wait_for_replay(url: SecretStr, report: Reporter) -> None:
    """Wait until PostgreSQL has replayed its WAL; raise StoreUnavailable if it stops listening.

    There is no timeout, because the duration depends on the amount of WAL.
    """
    addresses = sorted(addresses_of(url))
    while wait_while(partial(is_unavailable, url), REPORT_SECONDS, POLL_SECONDS):
        if not any(map(is_listening, addresses)):
            hint = (
                "Start PostgreSQL on the recovered directory, and run this command again. If PostgreSQL has stopped "
                "by itself, read its log."
            )
            raise errors.StoreUnavailable("finish the recovery", ", ".join(addresses), "PostgreSQL is down", hint)
        report("waiting for PostgreSQL to replay its WAL and accept connections")


def _require_mongo_restored(settings: Settings, catalogue: Catalogue) -> None:
    """Raise HeldError if a MongoDB server has not been restored, because its documents would count as lost."""
    empty_sources = find_empty_mongo_sources(settings, catalogue)
    for source, url in sources_of(settings, StoreName.MONGODB).items():
        with MongoServer(url, source) as server, suppress(errors.AccessDenied):
            if source in empty_sources or read_restore_phase(server):
                cause = "the MongoDB server is empty, or its restore was interrupted"
                hint = "Recover MongoDB too. See docs/runbooks/restore.md."
                raise errors.HeldError("finish the recovery", f"mongodb/{source}", cause, hint)


def reconcile_and_back_up(
    settings: Settings,
    stores: Stores,
    actor: str,
    erase_again: EraseAgain,
    report: Reporter = log.info,
) -> RecoveryOutcome:
    """Return restored databases to service: correct Tiering's metadata, restart the heartbeats, and take backups.

    A failure of the heartbeat or backup steps is reported in the result instead of being raised.
    """
    catalogue = open_catalogue(settings, for_transfer=True)
    configured = [
        backup_api.backups_of(catalogue, store, source)
        for store in RECONCILED_STORES
        for source in sources_of(settings, store)
    ]
    due = [backups for backups in configured if _needs_backup(settings, backups)]
    has_dump = any(backups.is_logical for backups in configured)
    notes = [_PGBACKREST] if any(backups.is_pgbackrest for backups in configured) else []
    notes += describe_collation_changes(settings)
    problems: list[str] = []
    backup_ids = {}

    with ExitStack() as archivers:
        if StoreName.POSTGRESQL in backup_api.read_strategy(settings).streamed and not has_dump:
            urls = sources_of(settings, StoreName.POSTGRESQL)
            for source in (backups.source for backups in due if backups.store is StoreName.POSTGRESQL):
                archivers.enter_context(archiving_wal(catalogue, urls[source], source, problems))

        report("reconciling the stores")
        reconciled = return_to_service.reconcile_restored(stores, datetime.now(UTC), actor, erase_again)
        # Stores that agree need no repair, but the cache may still have rows from after the recovery target.
        invalidate_cache(stores)
        if has_dump:
            notes += return_to_service.reinstall_tables(stores)
        with _recording_problem(problems):
            return_to_service.start_new_chain(stores)

        # The backups are last, so that they have the new chain, and lack the people whom the reconcile erased again.
        steps = BackupSteps(settings, catalogue)
        for backups in due:
            report(f"taking a full backup of {backups.subject}")
            with _recording_problem(problems):
                backup = _back_up(steps, backups.store, backups.source)
                backup_ids[backups.subject] = backup.backup_id
                notes += steps.list_caveats(backup)
        with _recording_problem(problems):
            backup_api.mirror_catalogue(settings, catalogue)
    return RecoveryOutcome([], reconciled, tuple(notes), backup_ids, tuple(problems))


def _needs_backup(settings: Settings, backups: StoreBackups) -> bool:
    """Return whether a source has earlier backups, but no verified backup of its current timeline."""
    if backups.is_pgbackrest:
        return False
    entries = backups.catalogue.readable_entries(backups.store, backups.source)
    checked = [entry.backup for entry in entries if entry.state in (BackupState.VERIFIED, BackupState.PROVEN)]
    url = sources_of(settings, backups.store)[backups.source]
    # A store that still awaits its restore must not get an empty backup, which would be its latest.
    may_be_lost = backups.store is not StoreName.POSTGRESQL
    if not entries or (may_be_lost and inspect_source(settings, backups).health is SourceHealth.EMPTY):
        return False
    # If the server cannot say, the backup is attempted, and reports why.
    with suppress(errors.TieringError):
        if backups.store is StoreName.POSTGRESQL and not backups.is_logical:
            with closing(WalStream(url, "tiering recover")) as stream:
                position = stream.identify()
            history = (position.system_id, position.timeline)
            return all((backup.incarnation, backup.facts.get("timeline")) != history for backup in checked)
        if backups.store is StoreName.MONGODB:
            with MongoServer(url, backups.source) as server:
                incarnation = None if server.is_standalone() else server.incarnation()
            return incarnation is None or all(backup.incarnation != incarnation.name for backup in checked)
    return True


def _back_up(steps: BackupSteps, store: StoreName, source: str) -> Backup:
    """Take a full backup, and test-restore or verify it as a scheduled backup run would."""
    backup = steps.take(store, BackupKind.FULL, source)
    rules = backup_api.read_strategy(steps.settings).of(store)
    if rules is None or rules.test_restore is None:
        steps.prove(backup)
    else:
        steps.verify(backup)
    return backup


@contextmanager
def _recording_problem(problems: list[str]) -> Iterator[None]:
    try:
        yield
    except errors.TieringError as exc:
        problems.append(str(exc))
