"""A run's name has its subject, its time and its outcome."""

from datetime import UTC, datetime
from uuid import uuid4

import pytest
from prefect import flow, get_client

from flows.runs import conclude_run, name_run, owner
from tasks import outcomes
from tiering.model.results import FlowResult


@pytest.mark.parametrize(
    ("result", "outcome"),
    [
        (FlowResult("3 copies deleted; 1 kept"), "3 copies deleted"),
        (FlowResult("1.5 MB read. More", problems={"orders": "refused"}), "1 failed, 1.5 MB read"),
        (FlowResult("\x1b" + "订" * 200), "\\x1b" + "订" * 75 + "…"),
    ],
    ids=["completed", "failed", "long"],
)
def test_a_run_is_renamed_when_it_ends_and_keeps_its_owner(prefect, result, outcome):
    owners = set()

    @flow(name="tidy-up", flow_run_name=name_run)
    def tidy_up(dataset: str, at: datetime):
        owners.add(owner())
        state = conclude_run(result)
        owners.add(owner())
        return state

    ended = tidy_up("orders", datetime(2026, 11, 22, 21, 30, tzinfo=UTC), return_state=True)

    with get_client(sync_client=True) as client:
        name = client.read_flow_run(ended.state_details.flow_run_id).name
    assert name == f"tidy-up orders pretending it is 2026-11-22 21:30Z: {outcome}"
    assert len(owners) == 1


def test_a_refused_rename_is_only_logged(prefect, caplog):
    outcomes.rename_run(str(uuid4()), "a run that was deleted")
    assert "could not rename the run" in caplog.text
