"""On PostgreSQL and S3 alone, every deployment that is scheduled has a run that completes."""

import importlib

import pytest

from deployments.derive import wanted_document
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
    for name, entry in by_name(wanted_document(tmp_path)).items():
        if entry["schedules"]:
            module, _, function = entry["entrypoint"].rpartition(".")
            states[name] = getattr(importlib.import_module(module), function)(**entry["parameters"], return_state=True)

    assert expected <= states.keys()
    assert {name: state.message for name, state in states.items() if not state.is_completed()} == {}
