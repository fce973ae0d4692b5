"""`tiering doctor`: check every configured server and report which features work there. It changes no data."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering import errors
from tiering.access import find_bypass_cause
from tiering.access.plan import UNAVAILABLE, bypass_reason, describe_bypass
from tiering.backup import MAIN, SHARED_DISK_HINT, database_of, shared_disk_warning, sources_to_back_up
from tiering.backup.api import backed_up_stores
from tiering.context import lint_policies, load_policies, suite_files
from tiering.embedded import StackError, find_mongod, find_postgres_bin, find_redis_server
from tiering.embedded import read_version as read_version_of_program
from tiering.lifecycle import find_withheld_documents
from tiering.lifecycle.checkpoints import find_table_problems, lint_suites
from tiering.lifecycle.definitions import find_orphaned_datasets, find_refusal
from tiering.lifecycle.documents import find_index_problems, read_ownership, suggest_format
from tiering.lifecycle.integrity import find_divergences
from tiering.lifecycle.plan import DIVERGENCE_REMEDY, FSCK_REMEDIES, FindingCode, plan_columns
from tiering.lifecycle.schema import (
    find_dropped_relative,
    find_problems,
    has_file_datasets,
    locked_datasets,
    missing_tables_remedy,
    table_layout_of,
)
from tiering.model import Column, Dataset, Form, Policies
from tiering.model.backup import PLATFORM, StoreName
from tiering.model.buckets import is_directory, server_name
from tiering.model.servers import BucketFacts
from tiering.monitor.api import Check
from tiering.monitor.backup_trial import with_backup_trial
from tiering.monitor.buckets import check_capabilities, check_lake_directory
from tiering.monitor.catalogs import check_catalogs
from tiering.monitor.early_moves import check_early_moves
from tiering.monitor.health import check_alerts
from tiering.monitor.linked_rows import check_linked_rows
from tiering.monitor.orchestration import SECRETS, examine_prefect
from tiering.monitor.overdue_rows import check_overdue_rows
from tiering.monitor.ownership import check_only_copy, check_owner, describe_uncompared
from tiering.monitor.plan.calendars import check_calendars
from tiering.monitor.plan.doctor import (
    DoctorRemark,
    DoctorVerdict,
    check_bucket,
    check_mongo,
    check_mongo_version,
    check_redis,
    check_test_program,
    summarize_faults,
)
from tiering.monitor.postgres_server import check_postgres_server
from tiering.monitor.readers import check_readers
from tiering.monitor.recovery import check_aof, check_mongo_recovery, check_probes, check_slots
from tiering.monitor.region_setup import check_region_setup
from tiering.monitor.replication import check_replication
from tiering.monitor.restores import check_restores
from tiering.monitor.running_cost import check_backup_traffic
from tiering.monitor.schedules import check_schedules
from tiering.monitor.stores.facts import mongo_facts, redis_facts
from tiering.monitor.subjects import check_subjects
from tiering.monitor.unfinished import check_unfinished_work
from tiering.monitor.waiting_rows import check_waiting_rows
from tiering.policy.kinds import needs_files_bucket
from tiering.policy.lint import LintSeverity
from tiering.policy.usage import MONGODB, REDIS, keys_by_store
from tiering.settings import Settings, load_settings, read_policies
from tiering.sql import LEDGER_VERSION
from tiering.stores.ledger.schema import MIGRATE_HINT
from tiering.stores.ledger.version import NOT_INSTALLED, read_version, require_known_version
from tiering.stores.mongo.obstacles import find_move_obstacles, find_obstacles, find_validator_obstacles
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.objects.backups import open_backup_location
from tiering.stores.opening import Stores, open_stores
from tiering.stores.ports import Bucket
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.rows.children import hot_columns


def examine_installation(
    stack_dir: Path, progress: Callable[[str], None], extra_checks: Sequence[Check] = ()
) -> list[DoctorRemark]:
    """Run all checks of `tiering doctor`: first Prefect, then every configured server and bucket, then the alerts."""
    remarks = list(examine_prefect(stack_dir))
    if any(remark.topic == SECRETS and remark.verdict is DoctorVerdict.PROBLEM for remark in remarks):
        return remarks  # the settings refer to those secrets, so they cannot be loaded
    settings = load_settings()
    for remark in run_checks(settings, load_policies(settings.policies), stack_dir):
        remarks.append(remark)
        progress(remark.server)
    is_ready = all(remark.topic != "answer" for remark in remarks) and any(
        (remark.server, remark.topic, remark.verdict) == ("ledger", "version", DoctorVerdict.OK) for remark in remarks
    )
    alerts = check_alerts(settings, extra_checks, is_ready=is_ready)
    # The remarks above already list each unfinished operation, so its alert would count it a second time.
    return [*remarks, *(alert for alert in alerts if alert.topic != "WorkUnfinished")]


def run_checks(settings: Settings, policies: Policies, stack_dir: Path = Path(".stack")) -> Iterator[DoctorRemark]:
    """Check the policy, servers, buckets and hot tables in turn. An unreachable one is reported as a finding."""
    yield from _run_check("policy", partial(_check_policy, settings))
    yield from check_calendars(policies, datetime.now(UTC))
    kinds: tuple[tuple[StoreName, Callable[[str, SecretStr], Iterable[DoctorRemark]], Callable[[], object]], ...] = (
        (StoreName.POSTGRESQL, partial(check_postgres_server, settings), find_postgres_bin),
        (StoreName.MONGODB, partial(_check_mongo_server, settings), find_mongod),
        (StoreName.REDIS, check_redis_server, find_redis_server),
    )
    backed_up = backed_up_stores(settings)
    for store, check, find_program in kinds:
        for source, url in sources_to_back_up(settings, store).items():
            name = f"{store}/{source}"
            check_server = partial(_check_platform_server if source == PLATFORM else check, name, url)
            remarks = [*_run_check(name, check_server), *_missing_program(name, find_program)]
            if store in backed_up:
                remarks = with_backup_trial(remarks, settings, store, source, url)
            yield from (
                remark for remark in remarks if store in backed_up or remark.topic not in ("backups", "programs")
            )
    with open_stores(settings, policies, migrates=False) as stores:
        yield from (buckets := list(_check_buckets(settings, stores, stack_dir)))
        yield from (ledger := _run_check("ledger", partial(_check_ledger_version, settings.warm_pg_url)))
        datasets = [dataset for dataset in policies.datasets if dataset.is_tiered_table]
        yield from (hot_tables := _run_check("hot tables", partial(_check_hot_tables, stores, datasets)))
        if not any(remark.topic == "answer" for remark in (*ledger, *hot_tables)):
            for dataset in datasets:
                yield from _run_check(f"live.{dataset.name}", partial(check_readers, stores, dataset))
                yield from _run_check(dataset.hot_table, partial(check_linked_rows, stores, dataset))
        if stores.hot_documents.is_configured:
            datasets = [
                dataset for dataset in policies.datasets if dataset.is_tiered and dataset.form is Form.DOCUMENTS
            ]
            yield from _run_check(
                "hot collections", lambda: (r for dataset in datasets for r in _check_collection(stores, dataset))
            )
        if not any(remark.topic == "answer" for remark in (*ledger, *hot_tables)):
            yield from _run_check("policy", partial(_check_definitions, stores))
            yield from _run_check("policy", partial(check_subjects, stores))
            yield from _run_check("ledger", partial(check_unfinished_work, stores))
        else:
            text = "the datasets cannot be checked, because Tiering's records or your tables could not be read"
            yield DoctorRemark("policy", "datasets", DoctorVerdict.NOT_CHECKED, text)
        yield from (owner := _run_check("ledger", partial(check_owner, stores)))
        if not any(remark.topic == "owner" and remark.verdict is DoctorVerdict.PROBLEM for remark in owner):
            yield from _run_check("ledger", partial(_check_divergences, stores))
        if all(remark.verdict is not DoctorVerdict.PROBLEM for remark in owner):
            unreachable = {remark.server for remark in buckets if remark.topic == "answer"}
            yield from _run_check("s3", partial(check_capabilities, settings, stores, unreachable))
        else:
            yield DoctorRemark(
                "s3",
                "probe",
                DoctorVerdict.NOT_CHECKED,
                "the buckets were not tested, because only their owner may write to them",
            )
        yield from _run_check(str(stack_dir), partial(check_only_copy, settings, stores, stack_dir))
        is_installed = all(remark.verdict is DoctorVerdict.OK for remark in ledger)
        yield from _run_check("policy", partial(check_probes, settings, stores, is_installed=is_installed))
        yield from _run_check("policy", partial(check_slots, settings))
        yield from _run_check("regions", partial(check_replication, settings))
        yield from _run_check("regions", partial(check_region_setup, settings))
        yield from _run_check("policy", partial(check_aof, settings))
        yield from _run_check("policy", partial(check_mongo_recovery, settings))
        yield from _run_check("policy", partial(check_restores, settings))
        if is_installed:
            yield from _run_check("policy", partial(check_waiting_rows, stores, datetime.now(UTC)))
            yield from _run_check("policy", partial(check_overdue_rows, stores, datetime.now(UTC)))
            yield from _run_check("policy", partial(check_early_moves, stores, datetime.now(UTC)))
            yield from _run_check("ledger", partial(check_catalogs, stores))
            yield from _run_check("policy", partial(check_backup_traffic, settings, stores))
        yield from check_schedules(stores, settings.policies)


def _run_check(server: str, check: Callable[[], Iterable[DoctorRemark]]) -> list[DoctorRemark]:
    try:
        return list(check())
    except errors.TieringError as exc:
        return [DoctorRemark(server, "answer", DoctorVerdict.PROBLEM, exc.cause, exc.hint)]


def check_redis_server(server: str, url: SecretStr) -> Iterator[DoctorRemark]:
    """Check a Redis server, and report any reason why applications would bypass it as a cache.

    The reason is worded as in the applications' logs.
    """
    yield from _run_check(server, partial(_check_redis_facts, server, url))
    cause = asyncio.run(find_bypass_cause(url))
    if (reason := bypass_reason(cause)) is not UNAVAILABLE:  # the first check reports an outage
        yield DoctorRemark(server, "cache", DoctorVerdict.PROBLEM, describe_bypass(cause), reason.hint)


def _check_redis_facts(server: str, url: SecretStr) -> Iterator[DoctorRemark]:
    facts = redis_facts(url)
    yield from check_redis(server, facts)
    yield from _check_program_version(server, facts.version, find_redis_server)


def _check_program_version(server: str, version_text: str, find: Callable[[], Path]) -> Iterator[DoctorRemark]:
    with suppress(StackError):  # `_missing_program` reports it
        yield from check_test_program(server, version_text, read_version_of_program(find()))


def _check_policy(settings: Settings) -> Iterator[DoctorRemark]:
    for finding in lint_policies(settings.policies, lint_suites):
        verdict = DoctorVerdict.PROBLEM if finding.severity is LintSeverity.PROBLEM else DoctorVerdict.LIMIT
        yield DoctorRemark("policy", finding.code, verdict, f"{finding.key}: {finding.text}", finding.remedy)
    urls = {MONGODB: ("HOT_MONGO_URL", settings.hot_mongo_url), REDIS: ("REDIS_URL", settings.redis_url)}
    for store, keys in keys_by_store(read_policies(settings.policies), str(settings.policies)).items():
        variable, url = urls[store]
        if url is None:
            text = f"no server is configured, so these parts of the policy have no effect: {', '.join(keys)}"
            remedy = f"Set TIERING_{variable} (`tiering up` does), or remove them from the policy file."
            yield DoctorRemark(store, "settings", DoctorVerdict.LIMIT, text, remedy)


def _check_mongo_server(settings: Settings, server: str, url: SecretStr) -> Iterator[DoctorRemark]:
    facts = mongo_facts(url, server, [database_of(url)])
    warm_url = settings.warm_mongo_url
    if server.endswith(f"/{MAIN}") and warm_url and warm_url != url:
        warm_facts = mongo_facts(warm_url, server, [database_of(warm_url)])
        facts = replace(facts, unwritable=facts.unwritable + warm_facts.unwritable)
    yield from check_mongo(server, facts)
    yield from _check_program_version(server, f"MongoDB {facts.version}", find_mongod)


def _check_platform_server(server: str, url: SecretStr) -> Iterator[DoctorRemark]:
    """Check the version of TradingAgents-CN's MongoDB server, and whether the server can be backed up.

    Point-in-time recovery is reported as possible only if the server's oplog can be archived.
    """
    facts = mongo_facts(url, server)
    yield check_mongo_version(server, facts)
    yield from _check_program_version(server, f"MongoDB {facts.version}", find_mongod)
    if facts.time_series:
        text = f"backups cannot read these time series collections: {', '.join(facts.time_series)}"
        yield DoctorRemark(server, "backups", DoctorVerdict.LIMIT, text, "Grant the user the role `backup`.")
    else:
        yield DoctorRemark(
            server, "backups", DoctorVerdict.OK, "full backups cover the databases that Tiering's user may read"
        )
    with MongoServer(url, server) as mongo:
        if mongo.can_be_archived():
            yield DoctorRemark(server, "PITR", DoctorVerdict.OK, "its oplog can be archived")
        else:
            text = "no PITR is possible: the server is not a replica set, or Tiering's user may not archive its oplog"
            yield DoctorRemark(server, "PITR", DoctorVerdict.LIMIT, text, "See docs/tradingagents/recovery.md.")


def _missing_program(server: str, find: Callable[[], object]) -> Iterator[DoctorRemark]:
    try:
        find()
    except StackError as exc:
        text = f"backups cannot be verified, restored or drilled on this machine: {exc.subject}: {exc.cause}"
        yield DoctorRemark(server, "programs", DoctorVerdict.LIMIT, text, exc.hint)


def _check_buckets(settings: Settings, stores: Stores, stack_dir: Path) -> Iterator[DoctorRemark]:
    locked = locked_datasets(stores.policies)
    if is_directory(settings.lake_bucket):
        yield from _run_check(settings.lake_bucket, partial(check_lake_directory, stores))
    else:
        inspect_lake = partial(_inspect_bucket, "lake", stores.objects, locked)
        yield from _run_check(server_name(settings.lake_bucket), inspect_lake)
    if needs_files_bucket(stores.policies):
        needs_versions = has_file_datasets(stores.policies)
        inspect_files = partial(_inspect_bucket, "files", stores.files, needs_versions=needs_versions)
        yield from _run_check(f"s3/{settings.files_bucket}", inspect_files)
    if backed_up_stores(settings):
        name = str(settings.backup_dir or server_name(settings.backup_bucket))
        yield from _run_check(name, partial(_check_backup_location, name, settings, stack_dir))


def _inspect_bucket(
    use: str, bucket: Bucket, locked: Sequence[str] = (), *, needs_versions: bool = True
) -> Iterable[DoctorRemark]:
    facts = BucketFacts(*bucket.describe_bucket())
    is_lockable = use == "lake" and facts.exists and bucket.is_lockable()
    return check_bucket(
        bucket.bucket, use, replace(facts, is_lockable=is_lockable), locked, needs_versions=needs_versions
    )


def _check_backup_location(name: str, settings: Settings, stack_dir: Path) -> Iterator[DoctorRemark]:
    objects = open_backup_location(settings)
    if isinstance(objects, Bucket):
        yield from _inspect_bucket("backup", objects)
    else:
        objects.require_bucket()
        is_writable = os.access(objects.root, os.R_OK | os.W_OK | os.X_OK)
        fault = (
            "this user cannot write to the backup directory",
            "Mount it for writing, and check its owner, group and mode.",
        )
        yield from summarize_faults(name, "backup", DoctorVerdict.PROBLEM, [] if is_writable else [fault], "mounted")
    if warning := shared_disk_warning(settings, stack_dir):
        yield DoctorRemark(name, "disk", DoctorVerdict.LIMIT, warning, SHARED_DISK_HINT)


def _check_ledger_version(url: SecretStr) -> Iterable[DoctorRemark]:
    with closing(Postgres(url, "ledger")) as database, database.transaction("inspect", "the ledger") as connection:
        version = read_version(connection)
    try:
        require_known_version(version)
    except errors.LedgerVersionMismatch as exc:
        return [DoctorRemark("ledger", "version", DoctorVerdict.PROBLEM, exc.cause, exc.hint)]
    if version == LEDGER_VERSION:
        return [DoctorRemark("ledger", "version", DoctorVerdict.OK, f"schema version {version}")]
    state = "not installed" if version == NOT_INSTALLED else f"schema version {version}"
    return [
        DoctorRemark(
            "ledger",
            "version",
            DoctorVerdict.LIMIT,
            f"{state}; this program uses version {LEDGER_VERSION}",
            MIGRATE_HINT,
        )
    ]


def _check_divergences(stores: Stores) -> Iterable[DoctorRemark]:
    faults = [(divergence.text, DIVERGENCE_REMEDY) for divergence in find_divergences(stores)]
    if not faults and (reason := describe_uncompared(stores, stores.ownership.survey(stores.ownership.holders))):
        return [DoctorRemark("ledger", "restores", DoctorVerdict.NOT_CHECKED, reason)]
    return summarize_faults(
        "ledger", "restores", DoctorVerdict.PROBLEM, faults, "no store shows an unreconciled restore or failover"
    )


def _check_definitions(stores: Stores) -> Iterator[DoctorRemark]:
    """Report moved data whose dataset is missing from the policy, and tables redefined since their rows moved."""
    for name, text in find_orphaned_datasets(stores):
        yield DoctorRemark(name, "definition", DoctorVerdict.PROBLEM, text, FSCK_REMEDIES[FindingCode.UNKNOWN_DATASET])
    for dataset in stores.policies.datasets:
        if dataset.is_tiered_table and (refusal := find_refusal(stores, dataset, checks_names=True)):
            yield DoctorRemark(dataset.name, "definition", DoctorVerdict.PROBLEM, refusal.cause, refusal.hint)


def _check_collection(stores: Stores, dataset: Dataset) -> Iterator[DoctorRemark]:
    """Report obstacles to moving a MongoDB collection, and a definition or `time_format` that does not fit it."""
    is_installed = read_ownership(stores, dataset).is_installed
    obstacles = find_obstacles(stores.hot_documents, dataset, is_installed=is_installed)
    move_obstacles = find_move_obstacles(stores.hot_documents, dataset)
    for obstacle in (*obstacles, *move_obstacles, *find_validator_obstacles(stores.hot_documents, dataset)):
        verdict = DoctorVerdict.PROBLEM if obstacle.is_blocking else DoctorVerdict.LIMIT
        yield DoctorRemark(dataset.name, "collection", verdict, obstacle.cause, obstacle.remedy)
    if is_installed and not any(obstacle.is_blocking for obstacle in obstacles):
        for obstacle in (*find_index_problems(stores, dataset), *find_withheld_documents(stores, dataset)):
            verdict = DoctorVerdict.PROBLEM if obstacle.is_blocking else DoctorVerdict.LIMIT
            yield DoctorRemark(dataset.name, "indexes", verdict, obstacle.cause, obstacle.remedy)
    if refusal := find_refusal(stores, dataset, checks_names=True):
        yield DoctorRemark(dataset.name, "times", DoctorVerdict.PROBLEM, refusal.cause, refusal.hint)
    elif advice := suggest_format(stores, dataset):
        text = "some documents have no usable time, so they never move or expire, and time conditions leave them out"
        yield DoctorRemark(dataset.name, "times", DoctorVerdict.LIMIT, text, advice)


def _check_hot_tables(stores: Stores, datasets: Iterable[Dataset]) -> Iterator[DoctorRemark]:
    with stores.hot.transaction("inspect", "hot tables", read_only=True) as connection:
        for dataset in datasets:
            if find_dropped_relative(stores, dataset):  # `check_readers` reports it
                continue
            table = partitions.hot_parent(dataset)
            if not partitions.relation_exists(connection, table):
                remedy = missing_tables_remedy(connection, [dataset])
                yield DoctorRemark(table, "table", DoctorVerdict.LIMIT, "there is no such table", remedy)
                continue
            columns = plan_columns([column[1:] for column in hot_columns(connection, dataset)])
            yield from _check_table(connection, dataset, columns)
            yield from _check_suite(stores, dataset, columns)


def _check_table(connection: Connection, dataset: Dataset, columns: tuple[Column, ...]) -> list[DoctorRemark]:
    remark = partial(DoctorRemark, dataset.hot_table, "table")
    remarks = [remark(DoctorVerdict.PROBLEM, *problem) for problem in find_problems(connection, dataset, columns)]
    layout = table_layout_of(connection, dataset)
    # The bounds of its partitions may be unreadable if the table does not fit the dataset.
    for obstacle in layout.find_obstacles(connection) if remarks else layout.take_inventory(connection):
        verdict = DoctorVerdict.PROBLEM if obstacle.is_blocking and not obstacle.partition else DoctorVerdict.LIMIT
        remarks.append(remark(verdict, obstacle.cause, obstacle.remedy))
    return remarks or [remark(DoctorVerdict.OK, "its columns, keys and partitions allow moves")]


def _check_suite(stores: Stores, dataset: Dataset, columns: tuple[Column, ...]) -> Iterator[DoctorRemark]:
    """Report the data quality rules that cannot run on a table's columns.

    An unreadable rule file is ignored here, because the policy lint reports it.
    """
    with suppress(errors.PolicyError):
        for problem in find_table_problems(dataset, columns, stores.hot):
            text = f"{suite_files.suite_path(dataset)}: {problem}"
            yield DoctorRemark(
                partitions.hot_parent(dataset), "suite", DoctorVerdict.PROBLEM, text, suite_files.suite_remedy(dataset)
            )
