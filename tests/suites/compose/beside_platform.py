"""Tiering with the shipped policy beside a stand-in for TradingAgents-CN, by the commands of docs/tradingagents/.

The tests are steps, as in `journey`.
"""

from __future__ import annotations

import json
import secrets
import shutil
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pymongo import MongoClient

from tests.suites.compose.engine import Engine
from tests.suites.compose.host import Host, poll, read_commands, with_target
from tests.support.setups.platform_database import PlatformDatabase
from tiering.backup import Catalogue, api, open_catalogue
from tiering.config.prefect_api import PrefectServer
from tiering.model.backup import PLATFORM, StoreName
from tiering.settings import RecoverySettings

SET_UP = "docs/tradingagents/compose.md"
RECOVERY = "docs/tradingagents/recovery.md"
MAKE_ENV, ALIAS, _BUILD, UP, BACK_UP, FOLLOW, VERIFY, QUERY = read_commands(SET_UP, "1. Backups and SQL")
START_GATEWAY, COPY_OVERRIDE, RESTART_PLATFORM, STATUS, TRIM, *_ = read_commands(SET_UP, "2. The gateway")
PLATFORM_DIR = "../TradingAgents-CN"
BARS = 6
RPO_SECONDS = 60
READ_ALL = """print(list(live.users.find()), list(live.paper_positions.find()))
print(list(client.tradingagents.stock_daily_quotes.find({"symbol": "600519"}).sort("trade_date")))"""


@pytest.fixture(scope="module")
def host() -> Host:
    return Host(Engine.inherit(), "beside-platform", ALIAS)


def in_backend(host: Host, code: str) -> str:
    """Run Python with the backend's connection as `client`."""
    connect = """import os, pymongo
client = pymongo.MongoClient(os.environ["MONGODB_URL"], serverSelectionTimeoutMS=300_000)
live = client.tradingagentscn
"""
    return host.engine.docker("exec", "tradingagents-cn-backend-1", "python", "-c", connect + code)


def connect_directly(host: Host) -> MongoClient:
    return MongoClient(host.env["TIERING_PLATFORM_URL"], appname="mongosh")  # a shell does not hold up trims


def count_hot_bars(host: Host) -> int:
    with connect_directly(host) as client:
        return client.tradingagents.stock_daily_quotes.count_documents({"symbol": "600519"})


def catalogue_of(host: Host) -> Catalogue:
    return open_catalogue(RecoverySettings(_env_file=host.env_file))


def pause_schedules(host: Host) -> None:
    """Leave the CPU to the commands. The drill needs the first backups."""
    with closing(PrefectServer(host.env)) as server:
        for name, deployment in server.own_deployments_by_name().items():
            if deployment["schedules"] and not name.endswith("-full"):
                server.request("POST", f"/deployments/{deployment['id']}/pause_deployment")


def run_between_rounds(host: Host, command: str) -> None:
    """Run a command, and repeat it while a scheduled run has its lease."""

    def has_run() -> bool:
        done = host.attempt(command)
        assert done.returncode == 0 or "another" in done.stderr, done
        return done.returncode == 0

    poll(has_run, command)


def drill(host: Host) -> tuple[dict, float]:
    """Run the drill's deployment; return its report, and the platform's RPO."""
    vault = catalogue_of(host).vault
    earlier = {stat.key for stat in vault.list_objects("evidence/")}
    done = host.attempt(*read_commands(RECOVERY, "Drills"))
    (name,) = {stat.key for stat in vault.list_objects("evidence/") if "tier1" in stat.key} - earlier
    report = json.loads(vault.read(name))["document"]
    assert (done.returncode == 0) == report["passed"], done
    (rpo,) = (row["rpo"] for row in report["measured"] if row["component"] == "mongodb/platform")
    print(f"the platform's RPO is {rpo:.0f} s")
    return report, rpo


def test_backups_and_sql(host: Host) -> None:
    host.engine.clear()
    host.clone()
    platform = host.checkout / PLATFORM_DIR
    shutil.rmtree(platform, ignore_errors=True)
    (platform / "data").mkdir(parents=True)
    (platform / "data" / "报告.md").write_text("买入")
    shutil.copy(Path(__file__).with_name("platform.yaml"), platform / "docker-compose.yml")
    (platform / ".env").write_text(f"MONGODB_USERNAME=admin\nMONGODB_PASSWORD={secrets.token_hex()}\n")
    host.run(MAKE_ENV)
    images = host.read_images()
    with (platform / ".env").open("a") as file:
        file.write(f"MONGO_IMAGE={images['mongo']}\nPYMONGO_IMAGE={images['worker']}\n")
    host.run(f"cd {PLATFORM_DIR} && docker compose up -d")
    now = datetime.now(UTC)
    with connect_directly(host) as client:
        database = PlatformDatabase(client, "tradingagents")
        for number in range(BARS):
            database.add_bar("600519", f"{now - timedelta(days=400 * number):%F}", "akshare", now)
        client.tradingagentscn.users.insert_one({"username": "first"})

    host.run(UP)
    pause_schedules(host)
    run_between_rounds(host, BACK_UP)
    run_between_rounds(host, FOLLOW)
    host.run(VERIFY)
    assert "akshare" in host.run(QUERY)


def test_gateway(host: Host) -> None:
    untrimmed = in_backend(host, READ_ALL)
    for command in (START_GATEWAY, COPY_OVERRIDE, RESTART_PLATFORM):
        host.run(command)
    in_backend(host, "live.users.find_one()")
    host.run(STATUS)
    run_between_rounds(host, f"{TRIM} --unprotected")
    assert count_hot_bars(host) < BARS
    assert in_backend(host, READ_ALL) == untrimmed


def test_turn_on_the_oplog(host: Host) -> None:
    for command in read_commands(RECOVERY, "Turn on PITR"):
        host.run(command)
    catalogue = catalogue_of(host)

    def has_backup_with_oplog() -> bool:
        return any(backup.incarnation != "standalone" for backup in catalogue.backups(StoreName.MONGODB, PLATFORM))

    poll(has_backup_with_oplog, "the archiver's full backup")


def test_a_deleted_user_and_position_return(host: Host) -> None:
    in_backend(host, 'live.users.insert_one({"username": "用户"}); live.paper_positions.insert_one({"quantity": 100})')
    at_target = in_backend(host, READ_ALL)
    run_between_rounds(host, f"{TRIM} --unprotected")
    time.sleep(2)  # the target is a whole second
    target = datetime.now(UTC)
    time.sleep(1)
    in_backend(host, "live.users.delete_many({}); live.paper_positions.delete_many({})")
    poll(lambda: api.backups_of(catalogue_of(host), StoreName.MONGODB, PLATFORM).window().ends > target, "the oplog")

    host.run("compose stop tiering-gateway")
    for command in read_commands(RECOVERY, "Restore"):
        run_between_rounds(host, with_target(command, target))
    host.run(START_GATEWAY)
    assert count_hot_bars(host) < BARS
    assert in_backend(host, READ_ALL) == at_target


def test_a_deleted_file_returns(host: Host) -> None:
    run_between_rounds(host, "compose exec worker tiering backup application_data")
    file = host.checkout / PLATFORM_DIR / "data" / "报告.md"
    file.unlink()
    time.sleep(1)
    for command in read_commands(RECOVERY, "The platform's files"):
        host.run(with_target(command, datetime.now(UTC)))
    assert file.read_text() == "买入"


def test_the_drill_passes(host: Host) -> None:
    report, rpo = drill(host)
    assert report["passed"], report["defects"]
    assert rpo < RPO_SECONDS


def test_the_drill_fails_without_the_archiver(host: Host) -> None:
    services = host.run("compose exec services printenv SERVICES").split()
    services.remove("platform-log")
    host.run(f"SERVICES='{' '.join(services)}' compose up -d --no-deps services")
    time.sleep(RPO_SECONDS)
    report, rpo = drill(host)
    assert report["failed_by"] == ["rpo_missed"]
    assert rpo > RPO_SECONDS
