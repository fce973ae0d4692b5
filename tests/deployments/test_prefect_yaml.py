"""Validate prefect.yaml and the automations: Prefect itself silently ignores unknown keys."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import yaml
from prefect.cli.deploy._models import (
    ConcurrencyLimitSpec,
    DeploymentConfig,
    PrefectYamlModel,
    RawScheduleConfig,
    WorkPoolConfig,
)
from prefect.events.schemas.automations import AutomationCore
from prefect.server.schemas.schedules import CronSchedule
from pydantic import BaseModel

from tasks.parameters import TieringFlow
from tests.deployments.shipped import DEPLOYMENTS, DOCUMENT, PROJECT, flow_of
from tiering.access.plan.calendars import ZONES
from tiering.access.plan.warming import HOURS, Mode
from tiering.model import Dataset
from tiering.model.backup import BackupSchedule
from tiering.policy.backups import parse_strategy
from tiering.policy.parser import parse_policies

NAMES = [f"{entry['entrypoint'].rsplit('.', 1)[-1]}/{entry['name']}" for entry in DEPLOYMENTS]

each_deployment = pytest.mark.parametrize("entry", DEPLOYMENTS, ids=NAMES)


def unknown_keys(given: dict[str, Any], model: type[BaseModel]) -> set[str]:
    known = set(model.model_fields) | {field.alias for field in model.model_fields.values() if field.alias}
    return given.keys() - known


def test_prefect_knows_every_key_of_the_file() -> None:
    # `definitions` only holds anchors, and `generated` the checksums by which edits are recognised.
    assert unknown_keys(DOCUMENT, PrefectYamlModel) == {"definitions", "generated"}
    PrefectYamlModel.model_validate(DOCUMENT)


@each_deployment
def test_prefect_knows_every_key_of_a_deployment(entry: dict[str, Any]) -> None:
    assert not unknown_keys(entry, DeploymentConfig)
    assert not unknown_keys(entry["work_pool"], WorkPoolConfig)
    assert not unknown_keys(entry["concurrency_limit"] or {}, ConcurrencyLimitSpec)
    for schedule in entry["schedules"]:
        assert not unknown_keys(schedule, RawScheduleConfig)


@each_deployment
def test_its_parameters_fit_the_flow(entry: dict[str, Any]) -> None:
    flow = flow_of(entry)
    assert entry["parameters"].keys() == flow.parameters.properties.keys()
    flow.validate_parameters(entry["parameters"])


@each_deployment
def test_deployment_has_a_description_and_queues_its_runs(entry: dict[str, Any]) -> None:
    assert entry["description"]
    assert entry["tags"]
    # A limit would kill their runs.
    pauses = entry["entrypoint"].endswith((".recover", ".repair", ".failover", ".failback"))
    assert entry["concurrency_limit"] == (None if pauses else {"limit": 1, "collision_strategy": "ENQUEUE"})
    assert entry["work_pool"]["name"] == "local"


@each_deployment
def test_its_schedules_are_valid_and_named(entry: dict[str, Any]) -> None:
    for schedule in entry["schedules"]:
        assert schedule["timezone"] == "UTC" or flow_of(entry).name == "warm-cache"
        clock = CronSchedule(cron=schedule["cron"], timezone=schedule["timezone"])
        coming = asyncio.run(clock.get_dates(n=3, start=datetime(2026, 11, 22, tzinfo=UTC)))
        assert len(set(coming)) == 3
        # With a slug a schedule can be changed and pruned; `active` would undo a pause made in the UI.
        assert schedule["slug"]
        assert "active" not in schedule


@pytest.mark.parametrize("entrypoint", sorted({entry["entrypoint"] for entry in DEPLOYMENTS}))
def test_a_flow_explains_itself_in_the_ui(entrypoint: str) -> None:
    flow = flow_of({"entrypoint": entrypoint})
    assert [name for name, field in flow.parameters.properties.items() if not field.get("description")] == []
    assert flow.flow_run_name, "its runs would have random names"
    assert isinstance(flow, TieringFlow), "import `flow` from flows.runs"


def test_names_and_slugs_are_used_once() -> None:
    slugs = [schedule["slug"] for entry in DEPLOYMENTS for schedule in entry["schedules"]]
    assert len(set(slugs)) == len(slugs)
    assert len(set(NAMES)) == len(NAMES)


def stages(datasets: Iterable[Dataset]) -> set[str]:
    """Return the flows that a class's datasets need: one for each stage in any of their policies."""
    found = {"expire"}
    for dataset in datasets:
        policy = dataset.policy
        ages = {"hot-to-warm": policy.hot_to_warm, "compress": policy.compression, "warm-to-cold": policy.warm_to_cold}
        found |= {name for name, age in ages.items() if age}
    return found


def test_each_data_class_has_exactly_its_lifecycle_flows() -> None:
    policies = parse_policies((PROJECT / "deployments/policies.yaml").read_text(), "policies.yaml")
    served: dict[str, set[str]] = {}
    for entry in DEPLOYMENTS:
        if entry["parameters"].get("data_class"):
            served.setdefault(entry["parameters"]["data_class"], set()).add(flow_of(entry).name)
    assert served == {policy.name: stages(policies.of_class(policy.name)) for policy in policies.classes}
    assert len(served) == 6


def test_every_class_and_all_have_their_flows() -> None:
    for_all = {flow_of(entry).name for entry in DEPLOYMENTS if entry["name"] == "all"}
    assert {"archive", "sweep", "placement"} <= for_all
    hourly = next(e for n, e in zip(NAMES, DEPLOYMENTS, strict=True) if n == "hot_to_warm/social-data")
    assert [schedule["cron"].split()[1:] for schedule in hourly["schedules"]] == [["*"] * 4], "posts are hot for 4 h"


def cron_of(schedule: BackupSchedule) -> set[str]:
    """Write a schedule as cron expressions (UTC), one for each minute of the hour that it uses."""
    minutes = {when.minute for when in schedule.times}
    hours = {minute: [str(when.hour) for when in schedule.times if when.minute == minute] for minute in minutes}
    return {f"{at} {'*' if len(hours[at]) == 24 else ','.join(hours[at])} * * *" for at in minutes}


def test_backup_schedules_match_the_strategy() -> None:
    strategy = parse_strategy((PROJECT / "deployments/policies.yaml").read_text(), "policies.yaml")
    promised = {
        (str(one.store), str(schedule.kind)): cron_of(schedule) for one in strategy.stores for schedule in one.schedules
    }
    taken = {
        (entry["parameters"]["store"], entry["parameters"]["kind"]): {one["cron"] for one in entry["schedules"]}
        for entry in DEPLOYMENTS
        if flow_of(entry).name == "backup" and not entry["parameters"]["if_changed"]
    }
    assert taken == promised
    on_change = {entry["parameters"]["store"] for entry in DEPLOYMENTS if entry["parameters"].get("if_changed")}
    assert on_change == {one.store for one in strategy.stores for schedule in one.schedules if schedule.on_change}
    assert {"backup-retention", "log-gaps"} <= {flow_of(entry).name for entry in DEPLOYMENTS}


def test_cache_is_warmed_in_each_exchanges_time_zone() -> None:
    found = {}
    for entry in DEPLOYMENTS:
        if flow_of(entry).name == "warm-cache":
            assert entry["name"] == entry["parameters"]["mode"]
            for one in entry["schedules"]:
                flow_of(entry).validate_parameters(entry["parameters"] | one["parameters"])
                found[entry["name"], one["parameters"]["market"]] = one["cron"], ZoneInfo(one["timezone"])
    hours = {mode: f"{hour.minute} {hour.hour} * * 1-5" for mode, hour in HOURS.items()}
    assert found.pop(("predicted", "CN")) == ("*/10 8-16 * * 1-5", ZONES["CN"])
    assert found == {(mode, market): (cron, ZONES[market]) for mode, cron in hours.items() for market in ZONES}
    # New York's daylight saving time starts on 14 March 2027: 08:00 there is 13:00 UTC before, and 12:00 after.
    clock = CronSchedule(cron=hours[Mode.PRE_MARKET], timezone="America/New_York")
    coming = asyncio.run(clock.get_dates(n=2, start=datetime(2027, 3, 12, tzinfo=UTC)))
    assert [at.astimezone(UTC) for at in coming] == [
        datetime(2027, 3, 12, 13, tzinfo=UTC),
        datetime(2027, 3, 15, 12, tzinfo=UTC),
    ]


def test_automations_expect_every_state_of_a_live_run() -> None:
    found = {}
    for entry in yaml.safe_load((PROJECT / "deployments/automations.yaml").read_text())["automations"]:
        assert not unknown_keys(entry, AutomationCore)
        automation = AutomationCore.model_validate(entry)
        assert automation.enabled
        trigger = automation.trigger
        (action,) = automation.actions
        assert not unknown_keys(entry["trigger"], type(trigger))
        assert not unknown_keys(entry["actions"][0], type(action))
        found[automation.name] = {event.removeprefix("prefect.flow-run.") for event in trigger.expect}
    ends = {"Completed", "Quarantined", "Skipped", "Waiting for restores", "Failed", "Cancelled", "Crashed", "TimedOut"}
    assert found.pop("crash-runs-without-heartbeat") == {"heartbeat"} | ends
    assert found.pop("crash-runs-that-never-beat") == {"heartbeat"} | ends
    waits = {"Pending", "Submitting", "Scheduled", "Late", "AwaitingConcurrencySlot", "AwaitingRetry"}
    leaves = {"Running", "Skipped", "Cancelling", "Cancelled", "Crashed", "Failed"}
    assert found == {"start-abandoned-runs-again": waits | leaves}
