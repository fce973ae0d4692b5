"""docs/tradingagents/compose.md, with the services as plain processes. Docker's networks are not modelled."""

import re
import shlex
import sys
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from dotenv import dotenv_values
from pymongo import MongoClient

from tests.infra.compose import HOST_PORTS, ROOT, Compose
from tests.infra.compose_site import ComposeInstallation
from tests.support.setups.platform_database import PlatformDatabase
from tests.support.wait import run_program, wait_until
from tiering.embedded.ports import is_port_open

PAGE = (ROOT / "docs/tradingagents/compose.md").read_text()
FILES = [ROOT / name for name in re.findall(r"-f (infra/\S+)", PAGE)]
PLATFORM_PORTS = {80, 3000, 6379, 8000, 8081, 8082, 27017}
PASSWORD = "p@ss #1/"
PLATFORM_ENV = f'MONGODB_HOST=mongodb\r\nMONGODB_USERNAME=admin # 用户\r\nMONGODB_PASSWORD="{PASSWORD}"\r\n'
PLATFORM_MONGODB = {
    "image": "mongo:4.4",
    "ports": ["27017:27017"],
    "environment": {"MONGO_INITDB_ROOT_USERNAME": "admin", "MONGO_INITDB_ROOT_PASSWORD": PASSWORD},
    "restart": "unless-stopped",
}


def make_env(directory, platform_env=PLATFORM_ENV):
    (directory / "platform.env").write_text(platform_env)
    words = [sys.executable, ROOT / "infra/make_env.py", "--platform", "platform.env", "--file", "compose.env"]
    return run_program(words, directory)


def test_env_takes_the_platforms_login(tmp_path):
    assert "must set MONGODB_USERNAME" in make_env(tmp_path, "MONGODB_HOST=mongodb\nMONGODB_USERNAME=admin").stderr
    assert "must set MONGODB_HOST" in make_env(tmp_path, "OTHER=1").stderr
    assert "not a port" in make_env(tmp_path, "MONGODB_HOST=mongodb\nMONGODB_PORT=70000").stderr
    assert make_env(tmp_path).returncode == 0
    url = dotenv_values(tmp_path / "compose.env")["TIERING_PLATFORM_URL"]
    assert (
        url == "mongodb://admin:p%40ss%20%231%2F@127.0.0.1:27017/tradingagents?authSource=admin&directConnection=true"
    )


def test_env_takes_the_installers_port_and_needs_no_login(tmp_path):
    installers = "MONGODB_HOST=127.0.0.1\nMONGODB_PORT=27019\nMONGODB_USERNAME=\nMONGODB_PASSWORD=\n"
    assert make_env(tmp_path, installers).returncode == 0
    values = dotenv_values(tmp_path / "compose.env")
    assert values["TIERING_PLATFORM_URL"].startswith("mongodb://127.0.0.1:27019/tradingagents?")
    assert values["MONGO_PORT"] == "27020"
    assert "@127.0.0.1:27020/" in values["TIERING_HOT_MONGO_URL"]


@pytest.mark.slow
def test_the_override_file_replaces_every_address_of_the_backend(compose):
    url = "mongodb://admin:secret@mongodb:27017/tradingagentscn?authSource=admin"
    with compose.env_file.open("a") as file:
        file.write(f"MONGODB_USERNAME=admin\nMONGODB_PASSWORD=secret\nMONGO_URI={url}\n")
    urls = dict.fromkeys(("MONGODB_URL", "MONGODB_CONNECTION_STRING", "TRADINGAGENTS_MONGODB_URL"), url)
    own = urls | {"MONGODB_HOST": "mongodb", "MONGODB_DATABASE": "tradingagentscn"}
    backend = {"image": "backend", "env_file": [str(compose.env_file)], "environment": own}
    (stand_in := compose.directory / "platform.yaml").write_text(yaml.dump({"services": {"backend": backend}}))
    compose.load([stand_in, ROOT / re.search(r"cp -i (\S+)", PAGE)[1]])
    merged = compose.services["backend"]["environment"]
    assert (merged["MONGODB_HOST"], merged["MONGODB_DATABASE"]) == ("tiering-gateway", "tradingagentscn")
    addresses = {merged[name] for name in (*urls, "MONGO_URI")}
    assert addresses == {"mongodb://admin:secret@tiering-gateway:27017/?authSource=admin"}


@pytest.fixture
def compose():
    with tempfile.TemporaryDirectory(prefix="tc-") as directory:
        assert make_env(Path(directory)).returncode == 0
        with Compose(Path(directory), FILES) as project:
            yield project


@pytest.mark.slow
def test_no_port_is_in_conflict(compose):
    published = [int(port["published"]) for one in compose.services.values() for port in one.get("ports", ())]
    grafana = int(compose.services["grafana"]["environment"]["GF_SERVER_HTTP_PORT"])
    assert not PLATFORM_PORTS & {*published, *HOST_PORTS, grafana}
    assert "27017" not in str([compose.services[name] for name in ("mongo", "mongo-replica-set")])
    assert "127.0.0.1" not in str(compose.services["tiering-gateway"]), "it is not on the host's network"


@pytest.mark.slow
def test_the_pages_commands_back_up_trim_and_restore(compose):
    (stand_in := compose.directory / "platform.yaml").write_text(yaml.dump({"services": {"mongodb": PLATFORM_MONGODB}}))
    compose.load([*FILES, stand_in])
    port = compose.port("gateway")
    compose.services["tiering-gateway"]["environment"]["TIERING_GATEWAY_LISTEN"] = f"127.0.0.1:{port}"
    commands = map(shlex.split, re.findall(r"compose exec worker tiering (.*)", PAGE))
    backup, follow, verify, query, status, trim, recall, rebuild = commands
    recovery = re.sub(r" --to \S+", "", (ROOT / "docs/tradingagents/recovery.md").read_text())  # a standalone server
    restore, copy = map(shlex.split, re.findall(r"worker tiering (restore --store mongodb.*|adopt copy.*)", recovery))
    site = ComposeInstallation(compose)
    compose.up("mongodb")
    site.start_stores()
    site.ok("install")
    wait_until(lambda: is_port_open(compose.port(27017)), "the platform's MongoDB")
    with MongoClient(site.setting("platform_url"), appname="mongosh") as direct:
        database = PlatformDatabase(direct, "tradingagents")
        now = datetime.now(UTC)
        for years in range(8):
            database.add_bar("600519", f"{now - timedelta(days=400 * years):%Y-%m-%d}", "akshare", now)
        expected = bars(direct)

        assert site.ok(*backup)["backups"][0]["state"] == "PROVEN"
        assert [key for key in site.findings() if key[0].startswith("mongodb/")] == [("mongodb/platform", "PITR")]
        site.ok(*follow)
        site.ok(*verify)
        assert "akshare" in str(site.ok(*query))

        compose.up("tiering-gateway")
        wait_until(lambda: is_port_open(port), "the gateway")
        site.ok(*status)
        site.ok(*trim, "--unprotected")
        site.ok(*backup, "--no-prove")
        site.move("originals", "hot-to-warm", "warm-to-cold", at=now.isoformat())

        compose.stop("tiering-gateway")
        direct.drop_database("tradingagents")
        site.ok(*restore)
        site.ok(*copy)
        assert bars(direct) == expected[-3:]
        compose.up("tiering-gateway")
        wait_until(lambda: is_port_open(port), "the gateway")
        with MongoClient("127.0.0.1", port, username="admin", password=PASSWORD) as through:
            assert bars(through) == expected
        direct.tiering_gateway.stubs.drop()
        site.ok(*rebuild)
        site.ok(*recall)
        assert bars(direct) == expected


def bars(client):
    return list(client.tradingagents.stock_daily_quotes.find({"symbol": "600519"}).sort("trade_date"))
