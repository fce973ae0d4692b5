"""The disaster recovery flows on a real Prefect server: a drill's report, and the approval of a recovery."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from prefect.client.orchestration import get_client
from prefect.client.schemas.objects import State
from prefect.flow_engine import run_flow
from prefect.states import AwaitingRetry, Scheduled
from redis import Redis

from flows.drill import dr_drill, recover
from tests.flows.drilled import open_small_platform, save_baseline
from tests.suites.faults.recovery.drills import copied_bucket
from tests.support.setups.access_client import one_redis
from tests.support.setups.drill import DrillPlatform
from tests.support.setups.flow_runs import answered, artifact, environment, failed_tasks, upstream_tasks
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.backup.api import backups_of, open_configured_catalogue
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.redis.take import take_redis_backup
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.erasure.api import reapply_erasures
from tiering.errors import LeaseHeld
from tiering.model.backup import StoreName
from tiering.model.recovery import Incident
from tiering.recovery import api
from tiering.settings import Settings
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.postgres.connection import execute, fetch

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def world() -> Iterator[DrillPlatform]:
    with open_small_platform() as opened:
        with opened.stores.hot.transaction("change", "readings") as connection:
            execute(connection, "ALTER TABLE public.readings ADD COLUMN remark text")
        # A search for the last good point needs several heartbeats in the archive, which lags on a busy machine.
        needed_until = datetime.now(UTC) + timedelta(seconds=5)
        backups = backups_of(opened.catalogue, StoreName.POSTGRESQL, "main", None)
        wait_until(lambda: backups.window().ends >= needed_until, "the archived heartbeats")
        yield opened


@pytest.fixture
def kit_in_environment(world: DrillPlatform, prefect: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Set only the bucket and the key, as on a worker without access to the primary."""
    monkeypatch.chdir(tmp_path)
    for name in ("s3_url", "s3_region", "backup_bucket"):
        monkeypatch.setenv(f"TIERING_{name.upper()}", str(getattr(world.recovery, name)))
    for name in ("s3_access_key", "s3_secret_key", "backup_key"):
        monkeypatch.setenv(f"TIERING_{name.upper()}", getattr(world.recovery, name).get_secret_value())
    monkeypatch.setenv("TIERING_NOTIFY_URLS", "json://127.0.0.1:1/nobody-listens")


def test_drill_publishes_a_report_and_evidence_despite_a_failed_notification(
    world: DrillPlatform, kit_in_environment: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It passes although a table changed after the last baseline, because this worker can reach the primary."""
    monkeypatch.setenv("TIERING_POLICIES", str(world.settings.policies))
    for name in ("hot_pg_url", "warm_pg_url"):
        monkeypatch.setenv(f"TIERING_{name.upper()}", getattr(world.settings, name).get_secret_value())
    state: State[Any] = dr_drill(tier=1, incident=Incident.DATA_CORRUPTION, seed=4, return_state=True)
    assert (state.is_completed(), state.message) == (True, "Drill tier 1, data_corruption: passed")
    page = artifact("drill-tier-1-data-corruption")
    assert "GREEN: met" in page
    assert "corruption was assumed from heartbeat" in page
    assert "json: NOT REACHED" in page
    assert wait_until(lambda: failed_tasks(state, 10), "the server has recorded the failed task") == ["notify"]
    assert state.result().passed
    assert [document["passed"] for _, document in api.read_evidence_history()] == [True]


def test_a_corruption_is_recovered_to_the_last_good_time(
    world: DrillPlatform, kit_in_environment: None, place: Path
) -> None:
    """It comes early, because the search takes more restores as the heartbeats add up."""
    run = partial(recover, incident=Incident.DATA_CORRUPTION, into={"postgresql": str(place)}, return_state=True)
    assert "contains the corruption too" in run().message
    with world.stores.hot.transaction("read", "the heartbeat") as connection:
        [(seq, corrupted_at)] = fetch(connection, "SELECT seq, at FROM tiering.heartbeat ORDER BY seq DESC LIMIT 1")
    postgres = next(backups for backups in world.kit().sources if backups.store == "postgresql")
    wait_until(
        lambda: postgres.window().ends > corrupted_at + timedelta(seconds=1), "the archive contains the corruption"
    )
    ended = answered(partial(run, check=f"SELECT 1 FROM tiering.heartbeat WHERE seq >= {seq}"), lambda phrase: phrase)
    last_good = corrupted_at.astimezone(UTC) - timedelta(milliseconds=1)
    assert ended.message == f"Recovered to {last_good:%F %T}Z, approved by Ada"


def test_a_failed_drill_is_a_failed_run(
    world: DrillPlatform, kit_in_environment: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    with copied_bucket(world) as bucket:
        client = world.stack.s3.client()
        records = client.list_objects_v2(Bucket=bucket, Prefix="catalogue/postgresql/")["Contents"]
        client.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": record["Key"]} for record in records]})
        monkeypatch.setenv("TIERING_BACKUP_BUCKET", bucket)
        state: State[Any] = dr_drill(tier=1, incident=Incident.COMPLETE_OUTAGE, seed=4, return_state=True)
    assert state.is_failed()
    assert "DEFECT missing_backup" in (state.message or "")
    assert "RED: not recovered" in artifact("drill-tier-1-complete-outage")
    assert "RPO 0 s" not in (state.message or "")
    assert failed_tasks(state, 4) == ["choose recovery points", "measure RTO and RPO", "notify"]


def test_a_drill_is_a_graph_of_stores_and_stages(world: DrillPlatform, kit_in_environment: None, scratch: Path) -> None:
    save_baseline(world)
    state: State[Any] = dr_drill(tier=2, quick=True, return_state=True)
    assert state.is_completed(), state.message
    stores = ("application_data/main", "lake/main", "postgresql/main")
    assert upstream_tasks(state, 13) == {
        "choose recovery points": [],
        **{f"restore {store} (latest)": ["choose recovery points"] for store in stores},
        **{f"verify {store} (latest)": [f"restore {store} (latest)"] for store in stores},
        "compare stores (latest)": [f"verify {store} (latest)" for store in stores],
        "probe archival_data": ["compare stores (latest)"],
        "stop servers (latest)": ["probe archival_data"],
        "measure RTO and RPO": ["stop servers (latest)"],
        "sign and store report": ["measure RTO and RPO"],
        "notify": ["measure RTO and RPO"],
    }
    assert list(scratch.iterdir()) == []


def test_a_retry_counts_its_rto_from_its_own_start(world: DrillPlatform, kit_in_environment: None) -> None:
    """The first attempt has waited for a worker, which counts."""
    save_baseline(world)
    scheduled_at = datetime.now(UTC).replace(microsecond=0)
    world.beat_on(3)
    waited = datetime.now(UTC) - scheduled_at
    with get_client(sync_client=True) as client:
        scheduled = Scheduled(scheduled_time=scheduled_at)
        run = client.create_flow_run(dr_drill, state=scheduled)
        parameters = {"tier": 1, "incident": Incident.PERFORMANCE_DEGRADATION, "quick": True}
        first = run_flow(dr_drill, run, parameters, return_type="state")
        report = first.result()
        assert report.incident_at == scheduled_at
        restored_after = max(phase.ended_after_s for phase in report.phases if phase.name == "verify")
        assert report.measured[0].rto > waited + world.kit().objectives.detection + timedelta(seconds=restored_after)
        client.set_flow_run_state(run.id, AwaitingRetry(scheduled_time=run.expected_start_time), force=True)
        run_flow(dr_drill, client.read_flow_run(run.id), parameters, return_type="state")
    (_, delayed), (_, retried) = api.read_evidence_history()[-2:]
    assert retried["incident_at"] > delayed["ended_at"]
    assert "rto_missed" not in retried["failed_by"]


def test_a_terminated_drill_leaves_no_scratch_server(
    kit_in_environment: None, prefect_environment: dict[str, str], scratch: Path
) -> None:
    def find_servers() -> list[int]:
        found = psutil.process_iter(["cmdline"])
        return [process.pid for process in found if str(scratch) in " ".join(process.info["cmdline"] or ())]

    def has_started_a_server() -> bool:
        return any("postmaster.pid" in files for _, _, files in os.walk(scratch))

    command = [sys.executable, "-c", "from flows.drill import dr_drill; dr_drill()"]
    with subprocess.Popen(command, env=os.environ | prefect_environment) as process:
        wait_until(lambda: has_started_a_server() or process.poll() is not None, "a scratch server")
        assert process.poll() is None
        process.terminate()
    assert process.returncode != 0
    assert (find_servers(), list(scratch.iterdir())) == ([], [])


@pytest.fixture
def scratch(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="scratch-") as directory:
        Path(directory).chmod(0o711)
        monkeypatch.setenv("TIERING_SCRATCH_DIR", directory)
        yield Path(directory)


@pytest.fixture
def place() -> Iterator[Path]:
    """A recovery destination outside pytest's directory, which PostgreSQL's user cannot enter."""
    with tempfile.TemporaryDirectory(prefix="tiering-place-") as directory:
        yield Path(directory) / "data"


@pytest.mark.parametrize("is_approved", [False, True])
def test_recovery_writes_nothing_before_approval(kit_in_environment: None, place: Path, is_approved: bool) -> None:
    place.mkdir()
    (place / "PG_VERSION").write_text("18\n")

    def mistype(phrase: str) -> str:
        assert phrase == "overwrite postgresql with latest"
        return "yes"

    def answer(phrase: str) -> str | None:
        assert [file.name for file in place.iterdir()] == ["PG_VERSION"], "written before it was approved"
        assert phrase == "overwrite postgresql with latest"
        return phrase if is_approved else None

    ended = answered(lambda: recover(to="latest", into={"postgresql": str(place)}, return_state=True), mistype, answer)
    kept = list(place.parent.glob("data.before-*"))
    if is_approved:
        assert ended.is_completed(), ended.message
        assert (place / "recovery.signal").exists()
        assert [file.name for file in kept[0].iterdir()] == ["PG_VERSION"]
    else:
        assert ended.is_cancelled()
        assert [file.name for file in place.iterdir()] == ["PG_VERSION"]


@pytest.fixture
def primary_in_environment(world: DrillPlatform, kit_in_environment: None, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in environment(world.settings).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TIERING_POLICIES", str(world.settings.policies))


def test_recovery_without_destinations_restores_into_a_directory(primary_in_environment: None, place: Path) -> None:
    """It leaves the lake alone, which has its data, and so needs no phrase."""
    ended = answered(partial(recover, directory=str(place.parent), return_state=True), lambda phrase: "")
    assert ended.is_completed(), ended.message
    (recovered,) = place.parent.iterdir()
    assert (recovered / "postgresql-main" / "recovery.signal").exists()
    assert [file.read_text() for file in (recovered / "application_data-main").rglob("*.txt")] == ["text"]
    assert artifact("recovery").count("is left as it is") == 1
    restores = [f"restore {store}/main" for store in ("application_data", "configuration", "postgresql")]
    assert upstream_tasks(ended, 8) == {
        "choose destinations": [],
        "plan": ["choose destinations"],
        "check destinations": ["plan"],
        **{restore: ["check destinations"] for restore in restores},
        "reconcile": restores,
        "notify": ["reconcile"],
    }


def test_a_partial_outage_restores_only_what_is_lost(
    primary_in_environment: None, monkeypatch: pytest.MonkeyPatch, place: Path
) -> None:
    run = partial(recover, incident=Incident.PARTIAL_OUTAGE, directory=str(place), return_state=True)
    assert run().name == "Skipped"
    monkeypatch.setenv("TIERING_APP_DATA_DIR", str(place / "lost"))
    (recovered,) = answered(run, lambda phrase: phrase).result().recovered
    assert (recovered.store, recovered.is_good) == ("application_data", True)


def test_a_second_recovery_is_refused_while_one_runs(kit_in_environment: None, place: Path) -> None:
    into = {"configuration": str(place)}
    plan = api.plan_recovery("latest", into)
    with api.open_recovery(into, plan, "", "the first"), pytest.raises(LeaseHeld, match="the first"):
        api.run_recovery(into, plan, "", "the second", reapply_erasures)
    assert not place.exists()
    assert api.run_recovery(into, plan, "", "the second", reapply_erasures).recovered[0].is_good


def test_a_partial_outage_chooses_mongodb_only_if_it_is_empty(fresh_settings: Settings, tmp_path: Path) -> None:
    choose = partial(api.choose_destinations, Incident.PARTIAL_OUTAGE, (), {}, tmp_path)
    site = Installation.configured(fresh_settings, tmp_path)
    site.add_articles(datetime.now(UTC), 1)
    with site.entered(), scratch_mongo() as replacement:
        take_mongo_backup(open_configured_catalogue()[1], fresh_settings.hot_mongo_url, "main", datetime.now(UTC))
        assert choose().into == {}
        urls = dict.fromkeys(("hot_mongo_url", "warm_mongo_url"), with_database(replacement, "trading"))
        Installation.configured(fresh_settings.model_copy(update=urls), tmp_path)
        assert choose().into == {"mongodb/main": "env:TIERING_HOT_MONGO_URL"}


def test_a_recovery_of_redis_leaves_sessions_out(fresh_settings: Settings, prefect: None, tmp_path: Path) -> None:
    with one_redis("--repl-diskless-sync-delay", "0") as server, Redis(port=server.port) as redis:
        site = Installation.configured(fresh_settings, tmp_path)
        redis.mset({"session:ann": "logged out since", "other": "kept"})
        with site.entered():
            take_redis_backup(open_configured_catalogue()[1], server.url, "main", datetime.now(UTC))
            redis.flushall()
            run = partial(recover, into={"redis": server.url.get_secret_value()}, return_state=True)
            assert answered(run, lambda phrase: phrase).is_completed()
        assert redis.keys() == [b"other"]
