"""The flow `reconcile` repairs what it can, and fails while rows are lost."""

from __future__ import annotations

import pytest

from flows.reconcile import reconcile
from tests.support.setups.flow_runs import artifact, failed_tasks, run
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering.model import Transition

pytestmark = pytest.mark.slow


def test_a_missing_object_is_repaired_from_the_trash_or_reported(world: InstalledTable, bars_only: None) -> None:
    for days in (0, 800, 900):
        world.insert_day(days_ago(days))
    rows = world.rows()
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    assert run(reconcile).message == "the stores agree"
    stores = world.stores
    oldest, newer = stores.ledger.units("market_bars")
    stores.objects.delete([stores.key(newer.location)])

    assert run(reconcile).is_completed()
    assert "superseded copy" in artifact("reconcile")[0]["detail"]
    assert world.rows() == rows

    [item] = [item for item in stores.ledger.trash("market_bars") if item.begin == oldest.unit.begin]
    with stores.warm.transaction("lose", item.location) as connection, connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE {item.location}")
    stores.objects.delete([stores.key(oldest.location)])

    ended = run(reconcile)
    assert (ended.is_failed(), ended.message) == (True, "0 repairs, 60 rows lost")
    assert artifact("reconcile")[0]["rows lost"] == 60
    assert failed_tasks(ended, 1) == ["reconcile stores"]
