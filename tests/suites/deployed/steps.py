"""For each flow, a function that runs one of its deployments and checks that the run did its work."""

from __future__ import annotations

from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial

from dotenv import set_key

from tests.suites.deployed.cases import COLD_TIMES, HOT_AT, WARM_AT
from tests.suites.deployed.sources import Collection, Files
from tests.support.servers.prefect_server import as_client
from tests.support.setups.flow_runs import phrase_of, read_form, submit_form
from tests.support.setups.rented_postgres import run_sql
from tiering.backup.api import backups_of
from tiering.embedded.processes import chown_to_nobody
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.model.backup import BackupState, StoreName
from tiering.recovery import evidence

COLD_AT = COLD_TIMES[0]
RUN_AT = HOT_AT.isoformat()


def hot_to_warm(project, name):
    project.run_deployment(name, at=RUN_AT)
    for at in (WARM_AT, *COLD_TIMES):
        assert project.datasets_in("unit", at, "tier = 'warm'") == project.row_datasets
    assert not project.datasets_in("unit", HOT_AT)


def compress(project, name):
    project.run_deployment(name, at=RUN_AT)
    expected = {dataset.name for dataset in project.policies.datasets if dataset.policy.compression}
    assert project.datasets_in("unit", WARM_AT, "is_compressed") == expected


def warm_to_cold(project, name):
    """Late rows then follow their unit into the lake, by the deployment that takes rows out of the hot tier."""
    project.run_deployment(name, at=RUN_AT)
    for at in COLD_TIMES:
        assert project.datasets_in("unit", at, "tier = 'cold' AND generation = 1") == project.row_datasets
    project.write(COLD_AT, project.row_datasets)
    to_warm = name.replace("warm-to-cold", "hot-to-warm")
    project.run_deployment(to_warm if to_warm in project.deployments() else name, at=RUN_AT)
    assert project.datasets_in("unit", COLD_AT, "tier = 'cold' AND generation = 2") == project.row_datasets


def expire(project, name):
    project.run_deployment(name, at=RUN_AT)
    expired_at = project.case.expired_at
    assert project.datasets_in("unit", expired_at, "tier = 'expired'") == {
        source.name for source in project.case.sources
    }
    project.sql("DELETE FROM twin WHERE at = %s AND dataset = ANY(%s)", (expired_at, list(project.row_datasets)))


def compact(project, name):
    project.run_deployment(name)
    collections = [source.name for source in project.case.sources if isinstance(source, Collection)]
    # Each of their units has an Iceberg partition to itself, and a file cannot span two.
    monthly = {dataset for dataset in collections if project.policies.dataset(dataset).unit.months}
    assert project.datasets_in("joined", COLD_AT) == project.row_datasets - monthly


def archive(project, name):
    project.run_deployment(name, at=RUN_AT)
    expected = {dataset.name for dataset in project.policies.datasets if dataset.storage}
    assert project.datasets_in("unit", COLD_AT, "storage_class = 'STANDARD_IA'") >= expected & project.row_datasets
    for source in project.case.sources:
        if isinstance(source, Files):
            files = source.read_with_classes(project)
            assert {at for _, at, storage_class in files if storage_class == "STANDARD_IA"} == set(COLD_TIMES)


def rehydrate(project, name):
    for dataset in sorted(project.row_datasets):
        project.run_deployment(name, dataset=dataset, begin=COLD_AT.isoformat(), end=COLD_TIMES[1].isoformat())
    assert project.datasets_in("rehydrated", COLD_AT) == project.row_datasets


def repair_lake(project, name):
    """The run brings back the deleted objects of every dataset, from the bucket's earlier versions."""
    if project.case.lake != "s3":  # it has no earlier versions, so the run only reads
        project.run_deployment(name)
        return
    locations = project.ledger("SELECT location FROM tiering.unit WHERE tier = 'cold'")
    keys = {location.split("/", 3)[3] for (location,) in locations}
    s3 = project.s3()
    for key in keys:
        s3.delete_object(Bucket=project.setting("lake_bucket"), Key=key)
    project.run_deployment(name)
    assert keys <= set(project.lake_keys())


def backup(project, name):
    store, _, kind = name.removeprefix("backup/").rpartition("-")
    project.wait_until_idle()  # an archiver starts the first backup of its server
    if f"test-restore/{store}" in project.deployments():
        project.wait_until(lambda: _proven_backups(project, store), "the first backup's test restore")
        project.run_deployment(name)
        assert project.catalogue().entries(StoreName(store))[-1].state is BackupState.VERIFIED
        return
    before = _proven_backups(project, store)
    project.run_deployment(name)
    after = _proven_backups(project, store)
    assert {after[backup_id] for backup_id in after.keys() - before.keys()} == {kind}


def restore_newest(project, name):
    project.run_deployment(name)
    newest = "SELECT state FROM tiering.backup WHERE store = %s ORDER BY began_at DESC LIMIT 1"
    assert project.ledger(newest, (name.partition("/")[2],)) == [("PROVEN",)]


def log_gaps(project, name):
    """It changes nothing, and must raise no false alarm."""
    project.run_deployment(name)


def drill(project, name):
    vault = project.catalogue().vault
    before = len(list(vault.list_objects(evidence.PREFIX)))
    project.run_deployment(name, quick=True)
    assert len(list(vault.list_objects(evidence.PREFIX))) > before


def _approve(project, run):
    project.wait_until(lambda: project.state(run)["type"] not in ("SCHEDULED", "PENDING", "RUNNING"), "the form")
    with as_client(project.prefect_client):
        submit_form(run, phrase_of(read_form(run)))


def repair(project, name):
    """The deleted hot rows of a family return after an approval, which the comparison with the twin shows."""
    root = next(dataset for dataset in project.policies.datasets if dataset.children and not dataset.parent)
    [(before,)] = project.sql("SELECT clock_timestamp()")
    for member in reversed(root.family):
        assert project.sql(f"DELETE FROM {member.table} RETURNING 1")
    backups = backups_of(project.catalogue(), StoreName.POSTGRESQL, "main")
    project.wait_until(lambda: backups.is_logical or backups.window().ends > before, "the WAL of the mistake")
    project.run_deployment(name, partial(_approve, project), table=root.name, to=before.isoformat(), replace=True)


def recover(project, name):
    """Restore PostgreSQL beside the original, after an approval. The copy has the twin and the ledger."""
    approve = partial(_approve, project)
    restore = _restore_logical if "method: logical" in project.case.policy else _restore_physical
    with ExitStack() as until_end:
        hot_url, warm_url = restore(project, lambda into: project.run_deployment(name, approve, into=into), until_end)
        assert sorted(run_sql(hot_url, "TABLE twin")) == sorted(project.sql("TABLE twin"))
        units = "SELECT dataset, begin_at, tier, row_count FROM tiering.unit ORDER BY 1, 2"
        assert run_sql(warm_url, units) == project.ledger(units)


def _restore_physical(project, run, until_end):
    scratch = LocalScratchPostgres()
    data = until_end.enter_context(scratch.directory()) / "data"
    run({"postgresql": str(data)})
    chown_to_nobody([data, *data.rglob("*")])
    [(user, database)] = project.sql("SELECT current_user, current_database()")
    url = until_end.enter_context(scratch.start(data, user)).url(database).get_secret_value()
    return url, url


def _restore_logical(project, run, until_end):
    [(original,)] = project.sql("SELECT current_database()")
    databases = [f"{original}_restored_{side}" for side in ("hot", "warm")]
    for database in databases:
        project.sql(f"CREATE DATABASE {database}")
        until_end.callback(project.sql, f"DROP DATABASE {database} WITH (FORCE)")
    url = project.setting("hot_pg_url")
    set_key(project.directory / ".env", "RESTORED_URL", url.replace(original, ",".join(databases)))
    run({"postgresql": "env:RESTORED_URL"})
    return [url.replace(original, database) for database in databases]


def backup_retention(project, name):
    """The two newest backups stay, whatever their age."""
    oldest = _proven_backups(project, "lake").keys()
    for _ in range(2):
        project.ok("backup", "lake")
    project.run_deployment(name, at=_from_now(hours=1, minutes=1))
    kept = _proven_backups(project, "lake").keys()
    assert (len(kept), kept & oldest) == (2, set())


def sweep(project, name):
    project.run_deployment(name, at=_from_now(days=60))
    swept = project.ledger("SELECT dataset FROM tiering.trash WHERE reclaimed_at IS NOT NULL")
    assert {dataset for (dataset,) in swept} >= project.row_datasets
    assert not project.datasets_in("rehydrated", COLD_AT)
    project.sql("DELETE FROM twin WHERE at = %s", (project.case.expired_at,))  # expired files stay until the sweep


def _from_now(**span):
    return (datetime.now(UTC) + timedelta(**span)).isoformat()


def _proven_backups(project, store):
    """Return id → kind of a store's backups that have passed a test restore."""
    entries = project.catalogue().entries(StoreName(store))
    return {entry.backup.backup_id: entry.backup.kind for entry in entries if entry.state is BackupState.PROVEN}


STEPS = {
    "hot-to-warm": hot_to_warm,
    "compress": compress,
    "warm-to-cold": warm_to_cold,
    "expire": expire,
    "compact": compact,
    "scrub": repair_lake,
    "reconcile": repair_lake,
    "archive": archive,
    "rehydrate": rehydrate,
    "backup": backup,
    "test-restore": restore_newest,
    "log-gaps": log_gaps,
    "dr-drill": drill,
    "recover": recover,
    "repair": repair,
    "backup-retention": backup_retention,
    "sweep": sweep,
}
"""Flow → its step, in the order in which they run."""
