"""The flow `scrub` fails while a lake object stays damaged."""

from __future__ import annotations

import pytest

from flows.scrub import scrub
from tests.support.setups.flow_runs import artifact, failed_tasks
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tiering.model import Transition

pytestmark = pytest.mark.slow


def test_a_deleted_object_without_a_copy_fails_the_run(world: InstalledTable) -> None:
    for days in (0, 900):
        world.insert_day(days_ago(days))
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    assert scrub(return_state=True).message.endswith("no damage")
    [record] = world.stores.ledger.units("market_bars")
    world.stores.objects.delete([world.stores.key(record.location)])

    ended = scrub(return_state=True)

    assert (ended.is_failed(), failed_tasks(ended, 1)) == (True, ["scrub lake"])
    assert "tiering reconcile" in artifact("scrub")[0]["remedy"]
