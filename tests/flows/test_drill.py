"""The disaster recovery flows on a real Prefect server: a drill's report, and the approval of a recovery."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prefect.client.schemas.objects import State

from flows.drill import dr_drill, recover
from tests.faults.recovery.drills import copied_bucket
from tests.flows.world import answered, artifact, failed_tasks
from tests.recovery.drill_world import POLICIES, DrillWorld, open_drill_world
from tiering.embedded import Stack
from tiering.model.recovery import Incident
from tiering.recovery import api
from tiering.stores.postgres.connection import execute

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def world() -> Iterator[DrillWorld]:
    with tempfile.TemporaryDirectory(prefix="tiering-drill-flow-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)
        with Stack(directory / "stack") as stack, open_drill_world(stack) as opened:
            with opened.stores.hot.transaction("change", "market_bars") as connection:
                execute(connection, "ALTER TABLE hot.market_bars ADD COLUMN remark text")
            opened.beat_on(5)
            yield opened


@pytest.fixture
def kit_in_environment(world: DrillWorld, prefect: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Set only the bucket and the key, as on a worker without access to the primary."""
    monkeypatch.chdir(tmp_path)
    for name in ("s3_url", "s3_region", "backup_bucket"):
        monkeypatch.setenv(f"TIERING_{name.upper()}", str(getattr(world.recovery, name)))
    for name in ("s3_access_key", "s3_secret_key", "backup_key"):
        monkeypatch.setenv(f"TIERING_{name.upper()}", getattr(world.recovery, name).get_secret_value())
    monkeypatch.setenv("TIERING_NOTIFY_URLS", "json://127.0.0.1:1/nobody-listens")


def test_drill_publishes_a_report_and_evidence_despite_a_failed_notification(
    world: DrillWorld, kit_in_environment: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It passes although a table changed after the last baseline, because this worker can reach the primary."""
    monkeypatch.setenv("TIERING_POLICIES", str(POLICIES))
    for name in ("hot_pg_url", "warm_pg_url"):
        monkeypatch.setenv(f"TIERING_{name.upper()}", getattr(world.settings, name).get_secret_value())
    state: State[Any] = dr_drill(tier=1, incident=Incident.DATA_CORRUPTION, seed=4, return_state=True)
    assert (state.is_completed(), state.message) == (True, "Drill tier 1, data_corruption: passed")
    page = artifact("drill-tier-1-data-corruption")
    assert "GREEN: met" in page
    assert "corruption was assumed from heartbeat" in page
    assert "json: NOT REACHED" in page
    assert failed_tasks(state, 3) == ["notify"]
    assert [document["passed"] for _, document in api.history()] == [True]


def test_a_failed_drill_is_a_failed_run(
    world: DrillWorld, kit_in_environment: None, monkeypatch: pytest.MonkeyPatch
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
    assert failed_tasks(state, 3) == ["drill tier 1: complete_outage", "notify"]


@pytest.fixture
def place() -> Iterator[Path]:
    """A recovery destination outside pytest's directory, which PostgreSQL's user cannot enter."""
    with tempfile.TemporaryDirectory(prefix="tiering-place-") as directory:
        yield Path(directory) / "data"


@pytest.mark.parametrize("is_approved", [False, True])
def test_recovery_writes_nothing_before_approval(kit_in_environment: None, place: Path, is_approved: bool) -> None:
    place.mkdir()
    (place / "PG_VERSION").write_text("18\n")

    def answer(phrase: str) -> str:
        assert [file.name for file in place.iterdir()] == ["PG_VERSION"], "written before it was approved"
        return phrase if is_approved else "yes"

    ended = answered(lambda: recover(to="latest", into={"postgresql": str(place)}, return_state=True), answer)
    kept = list(place.parent.glob("data.before-*"))
    if is_approved:
        assert ended.is_completed(), ended.message
        assert (place / "recovery.signal").exists()
        assert [file.name for file in kept[0].iterdir()] == ["PG_VERSION"]
    else:
        assert ended.is_cancelled()
        assert [file.name for file in place.iterdir()] == ["PG_VERSION"]
