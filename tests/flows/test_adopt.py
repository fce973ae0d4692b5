"""The flow that migrates the platform's database, on a real Prefect server."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from prefect.client.schemas.objects import State

from flows.adopt import adopt
from tests.support.setups.adoption import Adoption, assert_migrated, open_adoption
from tests.support.setups.flow_runs import artifact, environment, failed_tasks
from tests.support.setups.platform_database import LATE
from tiering.lifecycle import Operation, begin_operation
from tiering.settings import Settings
from tiering.tradingagents.adoption.plan.routes import is_volatile

pytestmark = pytest.mark.slow


@pytest.fixture
def adoption(
    prefect: None, fresh_settings: Settings, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Adoption]:
    monkeypatch.chdir(tmp_path)
    with open_adoption(fresh_settings) as opened:
        place = urlsplit(fresh_settings.hot_mongo_url.get_secret_value()).netloc
        url = f"mongodb://{place}/{opened.other}?authSource=admin"
        for name, value in (environment(fresh_settings) | {"TIERING_PLATFORM_URL": url}).items():
            monkeypatch.setenv(name, value)
        yield opened


def test_survey_copy_follow_and_verify(adoption: Adoption) -> None:
    def message(step: str) -> str:
        state: State[None] = adopt(step, return_state=True)
        return f"{state.name}: {state.message}"

    assert message("survey").endswith("documents read, nothing written")
    (news,) = [row for row in artifact("adopt-survey-collections") if row["becomes"] == "news"]
    assert (news["documents"], news["duplicates"]) == (4, 1)
    total = sum(adoption.expected.counts.values()) + sum(adoption.expected.states.values())
    differs: State[None] = adopt("verify", return_state=True)
    assert differs.is_failed()
    assert failed_tasks(differs, 1) == ["compare with platform"]
    kept = {one.name: one.documents for one in adoption.platform.collections()}
    lasting = sum(count for name, count in kept.items() if not is_volatile(name))
    assert message("copy") == f"Completed: {total + sum(kept.values()):,} rows written, {total + lasting:,} compared"
    assert_migrated(adoption)
    assert message("follow") == "Completed: round 1: nothing new; 0 documents behind"
    adoption.database.add_bar("600519", "2025-12-21", "baostock", LATE)
    assert message("follow") == "Completed: round 2: index_bars 1; 0 documents behind; 1 original saved"
    assert sum(row["written"] for row in artifact("adopt-follow-datasets")) == 1
    assert message("verify") == f"Completed: 0 rows written, {total + lasting + 2:,} compared"
    with begin_operation(adoption.stores, Operation.ADOPT):
        assert message("follow").startswith("Skipped: another copy")


def test_missing_platform_url_fails_with_the_variable_name(adoption: Adoption, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TIERING_PLATFORM_URL")
    state: State[None] = adopt("follow", return_state=True)
    assert state.is_failed()
    assert "TIERING_PLATFORM_URL" in str(state.message)
