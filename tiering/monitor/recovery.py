"""Check the disaster recovery setup for `tiering doctor`.

The checks cover the test queries that recovery tests run, and the archives of PostgreSQL's WAL, MongoDB's oplog and
Redis's append-only files (AOF). The checks read no rows from PostgreSQL, MongoDB or the Parquet files.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from tiering import errors
from tiering.backup import (
    ABORT_COMMAND,
    DROP,
    SLOT,
    WalServer,
    open_catalogue,
    read_restore_phase,
    require_aof_files,
    sources_of,
)
from tiering.backup.api import backups_of, read_strategy
from tiering.model.backup import BackupKind, StoreName
from tiering.model.recovery import Probe
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.policy import recovery
from tiering.recovery import UNREACHABLE_URL, BadProbe, NoCollection, run_probe_query
from tiering.settings import Settings, read_policies
from tiering.stores.ledger.definitions import has_been_installed
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.opening import Stores

TIMEOUT = timedelta(seconds=10)


def check_probes(settings: Settings, stores: Stores, *, is_installed: bool) -> Iterator[DoctorRemark]:
    """Dry-run the queries (probes) of the disaster recovery tests on the primary servers, to find errors early.

    Before `tiering install`, missing tables are expected, so a rejected query is reported as LIMIT instead of PROBLEM.
    """
    objectives = recovery.find_objectives(read_policies(settings.policies), str(settings.policies))
    for tier in objectives.tiers if objectives else ():
        probes = []
        for probe in tier.probes:
            if probe.query and all(sources_of(settings, store) for store in probe.stores):
                probes.append(probe)
        name = f"recovery tier {tier.tier}"
        verdict = DoctorVerdict.PROBLEM if is_installed else DoctorVerdict.LIMIT
        remarks: list[DoctorRemark] = []
        probe_count = 0
        for probe in probes:
            with suppress(errors.TieringError):  # the checks of the servers report it
                if error := _find_rejection(settings, stores, probe):
                    text = f"{probe.component}: {probe.name}: {error.cause}"
                    is_minor = isinstance(error, NoCollection)  # an application may create it later
                    hint = error.hint
                    if is_installed and _reads_uninstalled_view(stores, probe):
                        is_minor = True
                        hint = "Run `tiering install`."
                    remarks.append(
                        DoctorRemark(name, "probes", DoctorVerdict.LIMIT if is_minor else verdict, text, hint)
                    )
                probe_count += 1
        yield from remarks
        if probe_count < len(probes):
            text = f"queries without an answer: {len(probes) - probe_count} of {len(probes)}"
            yield DoctorRemark(name, "probes", DoctorVerdict.NOT_CHECKED, text)
        elif probes and not remarks:
            yield DoctorRemark(name, "probes", DoctorVerdict.OK, f"queries accepted: {probe_count} of {len(probes)}")


def _reads_uninstalled_view(stores: Stores, probe: Probe) -> bool:
    """Return whether a recovery test query reads the view of a dataset that is not installed yet.

    This is the case after `tiering adopt` without `tiering install`.
    """
    names = re.findall(r"\blive\.(\w+)", probe.query.text) if probe.query else []
    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        return any(stores.policies.dataset(name) and not has_been_installed(connection, name) for name in names)


def _find_rejection(settings: Settings, stores: Stores, probe: Probe) -> BadProbe | None:
    assert probe.query is not None
    try:
        run_probe_query(
            stores, settings.redis_url or UNREACHABLE_URL, replace(probe.query, timeout=None), TIMEOUT, is_dry=True
        )
    except NoCollection as exc:  # that of a dataset appears with its first document
        return None if stores.policies.dataset(exc.subject) and not probe.query.rows_min else exc
    except BadProbe as exc:
        return exc
    return None


def check_aof(settings: Settings) -> Iterator[DoctorRemark]:
    """Warn if the policy schedules backups of Redis's append-only files, but this machine cannot read the files."""
    rules = read_strategy(settings).of(StoreName.REDIS)
    if rules and settings.redis_url and any(schedule.kind is BackupKind.AOF for schedule in rules.schedules):
        with suppress(errors.TransientError):  # the check of the server reports it
            try:
                require_aof_files(settings.redis_url, "redis/main")
            except errors.PermanentError as exc:
                remedy = f"{exc.hint} Or remove `aof` from the policy file's backup strategy."
                yield DoctorRemark("redis/main", "aof", DoctorVerdict.LIMIT, f"no AOF backups: {exc.cause}", remedy)


def check_slots(settings: Settings) -> Iterator[DoctorRemark]:
    """Warn if the WAL archiver's replication slot is left unused although the policy no longer archives WAL.

    An unused slot makes PostgreSQL keep WAL on its disk.
    """
    if StoreName.POSTGRESQL in read_strategy(settings).streamed:
        return
    for source, url in sources_of(settings, StoreName.POSTGRESQL).items():
        with suppress(errors.TieringError):  # the check of the server reports it
            if (slot := WalServer(url).slot(SLOT)) and not slot.is_active:
                text = f"the policy archives no WAL, but the unused replication slot {SLOT} retains it on the disk"
                yield DoctorRemark(f"postgresql/{source}", "slot", DoctorVerdict.LIMIT, text, f"Drop it: {DROP}.")


def check_mongo_recovery(settings: Settings) -> Iterator[DoctorRemark]:
    """Report an unfinished restore of MongoDB, suspended TTLs, and an oplog archive that has a gap."""
    for source, url in sources_of(settings, StoreName.MONGODB).items():
        name = f"mongodb/{source}"
        with suppress(errors.TieringError), MongoServer(url, name) as server:  # the check of the server reports it
            if read_restore_phase(server):
                remedy = f"If the restore is no longer running, repeat it, or undo it with {ABORT_COMMAND}."
                yield DoctorRemark(name, "restore", DoctorVerdict.PROBLEM, "a restore has not finished", remedy)
            if (incarnation := server.incarnation()) and incarnation.suspended_ttls:
                text = "the server is a restored copy, whose TTL indexes delete nothing"
                remedy = f"If it has replaced the primary, run `tiering backup mongodb --primary --source {source}`."
                yield DoctorRemark(name, "TTL", DoctorVerdict.PROBLEM, text, remedy)
        with suppress(errors.TieringError):  # there may be no backup or no key yet
            if StoreName.MONGODB in read_strategy(settings).archived:
                window = backups_of(open_catalogue(settings), StoreName.MONGODB, source).window()
                if window.gap:
                    text = f"PITR ends at {window.ends:%F %TZ}: {window.gap}"
                    yield DoctorRemark(name, "archive", DoctorVerdict.LIMIT, text, "Run `tiering backup mongodb`.")
