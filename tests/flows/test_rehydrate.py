"""The compaction and rehydration flows, on a real Prefect server."""

from __future__ import annotations

import pytest

from flows.compact import compact
from flows.rehydrate import rehydrate
from tests.support.setups.flow_runs import artifact, ask, run
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering.model import Transition

pytestmark = pytest.mark.slow

BARS = "market_bars"


def test_cold_days_are_compacted_and_rehydrated(world: InstalledTable) -> None:
    for age in (802, 801, 0):
        world.insert_day(days_ago(age))
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    assert run(compact, dataset=BARS, dry_run=True).message == "2 files would become 1"
    assert run(compact, dataset=BARS).message == "2 files became 1"
    assert [row["files"] for row in artifact("compact-all")] == [2]
    bring = {"dataset": BARS, "begin": days_ago(802), "end": days_ago(800), "keep_for": "3d"}
    assert run(rehydrate, **bring).message == "2 units readable in the warm tier"
    assert [row["state"] for row in artifact("rehydrate-market-bars")] == ["copied", "copied"]
    assert run(rehydrate, **bring).message == "2 units readable in the warm tier"
    assert [row["state"] for row in artifact("rehydrate-market-bars")] == ["extended", "extended"]
    assert ask(world, "SELECT count(*) FROM live.market_bars") == [(180,)]
