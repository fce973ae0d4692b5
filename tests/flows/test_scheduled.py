"""On PostgreSQL and S3 alone, the scheduled runs of every flow and every class complete."""

import importlib

import pytest

from deployments.derive import derive
from tests.deployments.projects import SHIPPED, TELEMETRY, by_name
from tests.support.setups.flow_runs import environment
from tiering.cli.commands import run
from tiering.stores.postgres.connection import Postgres, execute

pytestmark = pytest.mark.slow

READINGS = """
CREATE SCHEMA IF NOT EXISTS hot;
CREATE TABLE hot.readings (sensor text, ts timestamptz, PRIMARY KEY (sensor, ts)) PARTITION BY RANGE (ts)
"""
FILE_BACKUPS = """
backup_strategy:
  configuration: {full: [on change, daily 01:30 UTC], retention: 1y}
  application_data: {full: [on change, every 1h], retention: 7d}
  lake: {full: every 6h, retention: 30d}
"""


def choose_deployments(deployments, expected):
    """Choose the scheduled deployments. Of those for one class, each flow and each class is enough, not every pair."""
    chosen = {}
    seen = set()
    for name, entry in deployments.items():
        data_class = entry["parameters"].get("data_class")
        traits = {entry["entrypoint"], data_class} if data_class else {name}
        if entry["schedules"] and (name in expected or not traits <= seen):
            chosen[name] = entry
            seen |= traits
    return chosen


@pytest.mark.parametrize(
    ("policy", "data_class", "has_key", "expected"),
    [
        (TELEMETRY + FILE_BACKUPS, "telemetry", True, {"backup/configuration-on-change", "log-gaps/all", "sweep/all"}),
        (SHIPPED, "market_data", False, {"archive/all", "compact/all", "expire/analysis-results"}),
    ],
    ids=["one class", "shipped policy without a backup key"],
)
def test_no_scheduled_run_fails(prefect, fresh_settings, tmp_path, monkeypatch, policy, data_class, has_key, expected):
    (tmp_path / "policies.yaml").write_text(policy)
    monkeypatch.chdir(tmp_path)
    unset = ["HOT_MONGO_URL", "WARM_MONGO_URL", "REDIS_URL", *([] if has_key else ["BACKUP_KEY"])]
    for name, value in (environment(fresh_settings) | {"TIERING_POLICIES": "policies.yaml"}).items():
        monkeypatch.setenv(name, value)
    for name in unset:
        monkeypatch.delenv(f"TIERING_{name}", raising=False)
    database = Postgres(fresh_settings.hot_pg_url, "hot")
    with database.transaction("create", "readings") as connection:
        execute(connection, READINGS)
    database.close()
    assert run(["install", "--class", data_class]) == 0

    states = {}
    for name, entry in choose_deployments(by_name(derive(tmp_path).document), expected).items():
        module, _, function = entry["entrypoint"].rpartition(".")
        states[name] = getattr(importlib.import_module(module), function)(**entry["parameters"], return_state=True)

    assert expected <= states.keys()
    assert {name: state.message for name, state in states.items() if not state.is_completed()} == {}
