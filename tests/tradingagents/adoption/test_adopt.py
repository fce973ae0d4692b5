"""Migrating the platform's database converts every document correctly and once, even if the copy is killed."""

from __future__ import annotations

import json
import multiprocessing
import random
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest

from tests.support.setups.adoption import Adoption, assert_migrated, quiet
from tests.support.setups.platform_database import LATE
from tests.support.setups.table_dataset import POLICIES
from tests.support.wait import wait_until
from tiering.cli.commands import run
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.policy.parser import parse_policies
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.opening import open_stores
from tiering.tradingagents.adoption import api as ops
from tiering.tradingagents.adoption import reading, set_aside
from tiering.tradingagents.adoption.plan.routes import UNKNOWN
from tiering.tradingagents.adoption.reading import estimate_copy
from tiering.tradingagents.adoption.stores.mongo import PlatformServer

SEED = 20261221
KILLS = 4


@pytest.mark.slow
def test_survey_reports_the_source_and_writes_nothing(adoption: Adoption) -> None:
    found, counts = reading.survey_platform(adoption.platform, quiet)
    assert {one.name: reading.reason_to_stay(one.name) for one in found}["cache"].startswith("a cache")
    assert not [one.name for one in found if reading.reason_to_stay(one.name) == UNKNOWN]
    assert sum(count.usable - count.twice for count in counts if count.dataset == "news") == 2
    assert sum(sum(count.set_aside.values()) for count in counts) == adoption.expected.aside
    (bars,) = [count for count in counts if count.dataset == "index_bars"]
    assert bars.mended["volume in lots"] == 240
    assert bars.mended["amount in thousand yuan"] == 120
    assert query(adoption.stores, "SELECT count(*) FROM news").column(0)[0].as_py() == 0


def test_copy_converts_every_collection_exactly_once(adoption: Adoption) -> None:
    stores = adoption.stores
    platform = adoption.platform
    copied, _ = ops.copy(stores, platform, quiet)
    kept = {"originals": sum(one.documents for one in platform.collections())}
    assert {one.dataset: one.written for one in copied} == adoption.expected.counts | adoption.expected.states | kept
    assert_migrated(adoption)
    assert adoption.count(set_aside.ASIDE) == adoption.expected.aside

    # A later copy adds the new rows, even to units that have left the hot tier.
    for name in ("index_bars", "news"):
        dataset = lifecycle.require_dataset(stores, name)
        install.prepare_units(stores, dataset, LATE.replace(year=2027))
        plan = lifecycle.plan_dataset(stores, dataset, LATE.replace(year=2027))
        for move_id in lifecycle.begin_moves(stores, plan):
            lifecycle.run_move(stores, move_id, LATE.replace(year=2027), "test")
    adoption.database.add_bar("600519", "2025-07-30", "baostock", LATE)
    compared, _ = ops.verify(stores, platform, quiet)
    assert {one.dataset: one.missing for one in compared if one.missing} == {"index_bars": 1, "originals": 1}
    again, _ = ops.copy(stores, platform, quiet)
    assert {one.dataset: one.written for one in again if one.written} == {"index_bars": 1, "originals": 1}
    compared, _ = ops.verify(stores, platform, quiet)
    assert not [one for one in compared if one.missing or one.different]


def _copy(settings: Settings, other: str) -> None:
    with open_stores(settings, parse_policies(POLICIES.read_text(), str(POLICIES))) as stores:
        ops.copy(stores, PlatformServer(settings.hot_mongo_url, [other]), quiet)


@pytest.mark.slow
def test_killed_copy_resumes(adoption: Adoption) -> None:
    choice = random.Random(SEED)
    print(f"seed {SEED}")
    spawn = multiprocessing.get_context("spawn")

    def is_so_far(process: Any, places: int) -> bool:
        counts = [adoption.count(name) for name in ("news", "social_posts", "analysis_sessions", "research_reports")]
        return (adoption.bars() > 0) + sum(count > 0 for count in counts) >= places or not process.is_alive()

    for places in sorted(choice.choices(range(5), k=KILLS)):
        process = spawn.Process(target=_copy, args=(adoption.settings, adoption.other))
        process.start()
        wait_until(partial(is_so_far, process, places), "the copy is under way")
        process.kill()
        process.join()
    ops.copy(adoption.stores, adoption.platform, quiet)
    assert_migrated(adoption)


@pytest.mark.slow
def test_survey_command_reads_the_env_file_and_prints_json(
    adoption: Adoption, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    parts = urlsplit(adoption.settings.hot_mongo_url.get_secret_value())
    file = tmp_path / ".env"
    file.write_text(
        f"MONGODB_HOST={parts.hostname}\nMONGODB_PORT={parts.port}\nMONGODB_USERNAME={parts.username}\n"
        f"MONGODB_PASSWORD={unquote(parts.password)}\nMONGODB_DATABASE={adoption.other}\nCRON=0 9 * * 1-5\n"
    )
    assert run(["adopt", "survey", str(file), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert {one["name"] for one in report["collections"]} >= {"stock_news", "analysis_reports", "users"}
    assert report["estimate"]["seconds"] > 0
    counts = {one["collection"]: one for one in report["adopted"]}
    assert counts["stock_news"]["set_aside"] == {"article without a title": 1}
    assert counts["stock_daily_quotes"]["mended"]["volume in lots"] == 240
    assert counts["stock_daily_quotes"]["set_aside"]["invalid date"] == 1
    assert run(["adopt", "survey", "mongodb://user:hunter2@127.0.0.1", "--json"]) == 2
    assert "hunter2" not in capsys.readouterr().out


def test_estimate_grows_with_the_source() -> None:
    small = estimate_copy(1_000_000, 10)
    large = estimate_copy(2_000_000, 30)
    assert (large.size_bytes, large.seconds) == (2 * small.size_bytes, 3 * small.seconds)
