"""After `adopt rederive`, what the released version adopted equals a new adoption, also in the lake."""

from __future__ import annotations

import json
import os
import subprocess

import pytest

from tests.suites.upgrade.releases import check_out, released_python
from tests.support.commands import environment
from tests.support.move_units import cool
from tests.support.setups.platform_database import LATE, PlatformDatabase, identity
from tests.tradingagents.adoption.sample_database import source as source
from tiering.cli.commands import run
from tiering.context import open_current_stores
from tiering.query.api import query
from tiering.stores.postgres.connection import execute, fetch

pytestmark = pytest.mark.slow

SELECTED = {"index_bars": "*", "financial_statements": "*", "news": "_raw", "social_posts": "_raw"}
FROM_A_FILE = (
    "INSERT INTO hot.index_bars VALUES ('000700', 'CN', '1d', '2025-06-03Z', 7, 7, 7, 7, 100, 700, 'baostock')"
)
"""A bar of Shenzhen's 000700, under the key that the release would have given to a bar of Hong Kong's 00700."""


def everything():
    with open_current_stores() as stores:
        found = {name: query(stores, f"SELECT {what} FROM {name}").to_pylist() for name, what in SELECTED.items()}
        with stores.hot.transaction("read", "positions") as connection:
            found["positions"] = fetch(connection, "TABLE hot.positions")
    return {name: sorted(map(str, rows)) for name, rows in found.items()}


def add_from_a_file():
    with open_current_stores() as stores, stores.hot.transaction("write", "a bar") as connection:
        execute(connection, FROM_A_FILE)


def test_wrong_values_and_keys_are_corrected_in_the_lake(source, fresh_two_database_settings, monkeypatch, capsys):
    home, file = source
    add_bar = PlatformDatabase(home.client, home.name).add_bar
    add_bar("00700", "2025-06-02", "baostock", LATE, market="HK")
    add_bar("600519", "2025-06-02", "tushare", LATE, amount=0.01)  # now set aside
    home.stock_financial_data.insert_one({"code": "00700", "report_period": "20250930", "revenue": 1.5e9})
    home.paper_positions.insert_one({"user_id": "u", "code": "00700", "quantity": 1, "avg_cost": 2.0})
    late = home.stock_news.find_one({"data_source": "multi_source"})
    home.stock_news.insert_one(late | {"_id": identity(late["_id"].generation_time, 7), "data_source": "akshare"})
    release = check_out("647879d")
    its_own = {"PYTHONPATH": str(release), "TIERING_POLICIES": str(release / "deployments" / "policies.yaml")}
    words = [released_python(), "-m", "tiering.cli", "adopt", "follow", file, "--once"]
    subprocess.run(words, cwd=release, env=os.environ | its_own, check=True)
    assert run(["adopt", "verify", file]) == 3
    add_from_a_file()
    add_bar("00700", "2025-06-03", "baostock", LATE, market="HK")
    assert run(["install"]) == 0
    with open_current_stores() as stores:
        for name in SELECTED:
            cool(stores, name)

    def rederive(*more):
        capsys.readouterr()
        assert run(["adopt", "rederive", file, "--json", *more]) == 0
        return {one["dataset"]: one["row_count"] for one in json.loads(capsys.readouterr().out)["deleted"]}

    wrong = everything()
    planned = rederive("--dry-run")
    assert everything() == wrong
    assert rederive() == planned == {"index_bars": 5, "financial_statements": 1, "news": 1, "positions": 1}
    assert rederive() == {}
    assert run(["adopt", "verify", file]) == 0
    with open_current_stores() as stores:
        for name in SELECTED:
            cool(stores, name)
    corrected = everything()

    for name, value in environment(fresh_two_database_settings).items():
        monkeypatch.setenv(name, value)
    assert run(["adopt", "copy", file]) == 0
    add_from_a_file()
    assert corrected == everything()
    assert not [name for name in wrong if wrong[name] == corrected[name]]
