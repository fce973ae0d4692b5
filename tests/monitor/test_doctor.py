"""The doctor on real servers, healthy and misconfigured."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.setups.installation import Installation
from tests.support.setups.table_dataset import POLICIES, open_world
from tiering.embedded.ports import choose_port
from tiering.monitor.doctor import run_checks
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute, fetch


def remarks(settings: Settings) -> dict[tuple[str, str], DoctorRemark]:
    return {
        (one.server, one.topic): one for one in run_checks(settings, parse_policies(POLICIES.read_text(), "policies"))
    }


def test_embedded_servers_are_healthy_and_left_unchanged(fresh_settings: Settings, redis_url: SecretStr) -> None:
    settings = fresh_settings.model_copy(update={"redis_url": redis_url})
    with open_world(settings, "index_bars"), open_world(settings) as world:  # the probes of tier 1 read both

        def everything() -> list[tuple[object, ...]]:
            with world.stores.hot.transaction("list", "relations") as connection:
                return fetch(connection, "SELECT oid, relname, relfilenode FROM pg_class ORDER BY 1")

        before = everything()
        found = remarks(settings)
        assert everything() == before
    found.pop(("policy", "calendar"), None)  # it depends on today's date
    limited = [place for place, one in found.items() if one.verdict is not DoctorVerdict.OK]
    assert limited == [(f"s3/{settings.backup_bucket}", "disk")], "only that backups share the disk of the data"
    assert {"postgresql/main", "mongodb/main", "redis/main", f"s3/{settings.lake_bucket}", "hot.market_bars"} <= {
        server for server, _ in found
    }


@pytest.mark.slow
def test_failing_servers_are_reported_and_the_others_are_still_checked(fresh_settings: Settings) -> None:
    nowhere = SecretStr(f"redis://127.0.0.1:{choose_port(set())}/0")
    settings = fresh_settings.model_copy(update={"redis_url": nowhere, "lake_bucket": "not-there"})
    with open_world(fresh_settings) as world, world.stores.hot.transaction("refer", "notes") as connection:
        execute(connection, "CREATE TABLE hot.index_bars_own PARTITION OF hot.index_bars DEFAULT")
    found = remarks(settings)
    assert found["redis/main", "answer"].verdict is DoctorVerdict.PROBLEM
    assert found["s3/not-there", "lake"].text == "there is no such bucket"
    assert found["ledger", "restores"].verdict == "not checked"
    assert "hot.index_bars_own" in found["hot.index_bars", "table"].text
    assert found["hot.market_bars", "table"].verdict is DoctorVerdict.OK


@pytest.mark.slow
def test_missing_programs_are_a_limit_with_the_command_that_installs_them(fresh_settings, tmp_path, monkeypatch):
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    found = remarks(fresh_settings)
    assert found["mongodb/main", "programs"].verdict is DoctorVerdict.LIMIT
    assert "tiering servers install" in found["mongodb/main", "programs"].remedy
    assert found["postgresql/main", "moves"].verdict is DoctorVerdict.OK
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_exit_code_reports_problems(fresh_settings: Settings, tmp_path: Path) -> None:
    """Before `tiering install`: buckets and servers are there, tables are not, which is not a problem."""
    done = Installation.configured(fresh_settings, tmp_path).ok("doctor", "--json")
    by_server = {one["server"]: one for one in done.json["remarks"]}
    assert by_server["hot.market_bars"]["text"] == "there is no such table"
    wrong = fresh_settings.model_copy(update={"lake_bucket": "not-there"})
    done = Installation.configured(wrong, tmp_path).tiering("doctor", "--json")
    assert done.code == 3
    assert done.json["problems"] == 1
