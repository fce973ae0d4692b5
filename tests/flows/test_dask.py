"""Fan-out over a Dask cluster: a scheduler and two workers run as separate processes on loopback."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import distributed
import pytest

from flows.lifecycle import hot_to_warm
from tests.flows.cluster import dask_cluster
from tests.flows.move_steps import REFUSE, at_state, chain, chains, insert_large_days
from tests.support.setups.flow_runs import environment, run, states
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering.settings import Settings

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(
    tmp_path: Path, prefect_environment: dict[str, str], fresh_settings: Settings
) -> Iterator[distributed.Client]:
    with dask_cluster(tmp_path, prefect_environment | environment(fresh_settings), 2) as (client, _):
        yield client


def test_units_are_moved_by_both_workers(
    world: InstalledTable, cluster: distributed.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    insert_large_days(world, days_ago(21), days_ago(20))
    with world.stores.hot.transaction("spoil", "bars") as connection, connection.cursor() as cursor:
        cursor.execute("UPDATE hot.market_bars SET low = high + 1 WHERE ts = %s", (days_ago(20),))
    rows = world.rows()
    monkeypatch.setenv("TIERING_DASK_SCHEDULER", cluster.scheduler.address)
    with distributed.get_task_stream(client=cluster) as stream:
        ended = run(hot_to_warm, dataset="market_bars")
    assert ended.name == "Quarantined", ended.message
    assert sorted(state for _, _, state in states(world)) == ["COMMITTED", "QUARANTINED"]
    assert len({record["worker"] for record in stream.data}) == 2, stream.data
    assert world.rows() == rows
    skipped = dict.fromkeys(("copy", "verify", "commit"), "Skipped")
    assert chains(ended.state_details.flow_run_id, 2) == [chain(), chain(check="Quarantined", **skipped)]

    # A failed step passes the rest of its group on, here too.
    for day in (41, 40):
        world.insert_day(days_ago(day))
    at_state(world, "COPIED", f"NEW.begin_at = '{days_ago(40)}'", REFUSE)
    ended = run(hot_to_warm, dataset="market_bars")
    assert ended.message.startswith("1 failed; 1 unit done; 1 in quarantine"), ended.message
    assert "refused by the test" in ended.message
    assert chains(ended.state_details.flow_run_id, 1) == [chain(copy="Failed")]
