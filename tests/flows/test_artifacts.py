"""Commands shown in the Prefect UI work as printed, and user text in artifacts has no effect."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from prefect import flow
from prefect.client.orchestration import get_client
from prefect.exceptions import FlowPauseTimeout
from prefect.runtime import flow_run

from deployments.runtime.events import emit_alert_events
from flows.lifecycle import hot_to_warm
from tasks import approval, artifacts, backup, drill, recover, report, restores
from tests.flows.events import events
from tests.support.difficult import TEXTS, acting, covers, demand_harmless, rendered
from tests.support.setups.flow_runs import artifact, run
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tests.text.outputs import drill_report
from tiering.backup.api import LogGap
from tiering.cli.commands import run as run_command
from tiering.lifecycle.checkpoints.report import CheckpointReport, RuleFailure
from tiering.lifecycle.lake.deep_archive import RestoreChange
from tiering.model import Transition
from tiering.model.backup import StoreName
from tiering.model.recovery import Recovered
from tiering.model.text import one_line
from tiering.model.watched import Series
from tiering.monitor.plan.alerts import evaluate_rules
from tiering.monitor.plan.notices import Notification
from tiering.recovery.recover import RecoveryPlan, RecoveryStep
from tiering.stores.ledger.objects import ObjectRecord
from tiering.stores.ports import RestoreState
from tiering.stores.postgres.connection import execute

pytestmark = pytest.mark.slow

NOON = datetime(2026, 11, 23, 12, tzinfo=UTC)
SHORT = [text for text in TEXTS.values() if len(text) < 1000]

QUARANTINE = "quarantine-market-bars-2024-05-21-g1"


def commands() -> list[str]:
    """The commands that the newest artifact of the quarantined unit tells to type."""
    return re.findall(r"`(tiering release [^`]+)`", artifact(QUARANTINE))


def typed(command: str) -> None:
    assert run_command(shlex.split(command)[1:]) == 0, command


def test_a_quarantine_artifact_links_to_data_docs_and_its_commands_release_the_unit(
    world: InstalledTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERING_MONITOR_URL", "http://me:secret@127.0.0.1:1")
    for days in (30, 0):
        world.insert_day(days_ago(days))
    with world.stores.hot.transaction("spoil", "bars") as connection:
        execute(connection, "UPDATE hot.market_bars SET low = high + 1 WHERE ts = %s", (days_ago(30),))
    assert run(hot_to_warm, dataset="market_bars").name == "Quarantined"
    page = "http://127.0.0.1:1/data-docs/validations/market_bars/2024-05-21"
    assert f'<a href="{page}">' in rendered(artifact(QUARANTINE))
    assert [row["validation"] for row in artifact("hot-to-warm-market-bars")] == [f"[Data Docs]({page}/hot-to-warm)"]

    forced, plain = commands()
    assert plain in forced
    typed(plain)
    [receipt] = world.run(Transition.HOT_TO_WARM)
    assert receipt.state == "QUARANTINED", "its checkpoint is tried again, and fails"
    typed(forced)
    assert run(hot_to_warm, dataset="market_bars").message.startswith("1 unit done; hot-to-warm: ")


def recovery_plan(text: str) -> RecoveryPlan:
    return RecoveryPlan(NOON, (RecoveryStep(StoreName.MONGODB, "main", text, text, "b1"),))


@pytest.mark.usefixtures("not_installed")
@covers(
    "tasks/artifacts.py:publish_table",
    "tasks/artifacts.py:start_progress",
    "tasks/artifacts.py:publish_page",
    "tasks/report.py:show_quarantine",
    "tasks/drill.py:show_report",
    "tasks/recover.py:show_recovery",
)
def test_artifacts_are_escaped() -> None:
    artifacts.publish_table([{"text": text} for text in TEXTS.values()], "texts", "a table")
    for text, row in zip(TEXTS.values(), artifact("texts"), strict=True):
        demand_harmless(row["text"], text)
    for text in SHORT:
        artifacts.start_progress("progress", text)
        demand_harmless(described("progress"), text)
        failure = RuleFailure(text, text, text, (text,))
        report.show_quarantine(CheckpointReport("bars/2024-05-21/g1", "SEALED", 1, (failure,), (), 1.0))
        demand_harmless(artifact("quarantine-bars-2024-05-21-g1"), text)
        made = drill_report(text)
        drill.show_report(made, (("json", text),), "evidence/1.json")
        demand_harmless(artifact(artifacts.artifact_key("drill", f"tier-{made.tier}", made.incident)), text)
        recover.show_recovery(recovery_plan(text), [Recovered(StoreName.MONGODB, text, True, text)])
        demand_harmless(artifact("recovery"), text)


def described(key: str) -> str:
    """Read what stands beside the newest artifact of a key."""
    with get_client(sync_client=True) as client:
        wanted = {"artifacts": {"key": {"any_": [key]}}, "sort": "CREATED_DESC", "limit": 1}
        return str(client.request("POST", "/artifacts/filter", json=wanted).json()[0]["description"])


@pytest.mark.usefixtures("prefect")
@covers("tasks/approval.py:request_approval")
def test_approval_form_is_escaped() -> None:
    forms: dict[str, str] = {}

    @flow(name="ask")
    def ask(text: str) -> None:
        run_id = flow_run.id
        with pytest.raises(FlowPauseTimeout):
            approval.request_approval(recovery_plan(text), 1)
        with get_client(sync_client=True) as client:
            body = {"prefix": "", "limit": 20}
            found = client.request("POST", f"/flow_runs/{run_id}/input/filter", json=body).json()
        forms[text] = next(json.loads(item["value"]) for item in found if item["key"].endswith("-description"))

    text = " ".join(SHORT)
    ask(text)
    demand_harmless(forms[text], text)


@pytest.mark.usefixtures("prefect")
@covers("tasks/backup.py:report_failure", "tasks/backup.py:report_gaps", "tasks/restores.py:report_changes")
def test_events_carry_text_unchanged() -> None:
    """Where an automation puts them, they are text: Prefect fills them in after its templates are read."""
    began_at = datetime.now(UTC)
    for text in SHORT:
        backup.report_failure(StoreName.MONGODB, "main", text)
    backup.report_gaps([LogGap(StoreName.MONGODB, "main", text) for text in SHORT])
    record = ObjectRecord(
        "files", "charts/a", "charts", NOON, "e", 1, NOON, "GLACIER", RestoreState.AVAILABLE, until=NOON
    )
    restores.report_changes([RestoreChange(replace(record, key=text), RestoreState.REQUESTED) for text in SHORT])
    for name in (backup.FAILED_EVENT, backup.GAP_EVENT):
        assert {told["payload"]["problem"] for told in events(name, len(SHORT), began_at)} == set(SHORT)
    for text, row in zip(SHORT, artifact("log-gaps"), strict=True):
        demand_harmless(row["problem"], text)
    told = events(restores.AVAILABLE_EVENT, len(SHORT), began_at)
    assert {one["resource"]["prefect.resource.id"] for one in told} >= {f"tiering.object.s3://files/{t}" for t in SHORT}


@covers("deployments/runtime/events.py:emit_alert_events")
def test_alert_that_fires_and_resolves_emits_events(prefect: None) -> None:
    values = {Series("silence", text): 400.0 for text in TEXTS.values() if len(text) < 500}
    standings = evaluate_rules({}, values, 0.0)
    began_at = datetime.now(UTC)
    emit_alert_events(Notification(tuple(standings)), standings)
    emit_alert_events(Notification(resolved=(("StoreSilent", "redis"),)), {})

    emitted = events("tiering.alert.", len(values) + 1, began_at)
    assert [event["resource"]["prefect.resource.name"] for event in emitted] == ["StoreSilent"] * (len(values) + 1)
    firing = [event["resource"] for event in emitted if event["event"] == "tiering.alert.firing"]
    assert {one["tiering.of"] for one in firing} == {one_line(series.of) for series in values}
    assert {one["tiering.severity"] for one in firing} == {"critical"}
    assert not acting("".join(one["tiering.of"] for one in firing))
