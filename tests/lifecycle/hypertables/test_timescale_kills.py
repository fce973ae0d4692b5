"""A chunk's move is killed before random ones of its changes, and one that release 0.6.0 has begun is completed."""

import os
import random
from contextlib import closing
from types import SimpleNamespace

import pytest
from pymongo import MongoClient

from tests.lifecycle.hypertables.bars import Bars
from tests.suites.history.kill import count_changes, run_killed
from tests.suites.upgrade.releases import check_out, released_python
from tests.support.seeds import choose_seed
from tests.support.setups.installation import NOW
from tests.support.wait import run_program

pytestmark = pytest.mark.slow

KILLS = 50
EXPORT = ["run", "to-cold", "--dataset", "bars", "--at", NOW.isoformat()]


def test_kills_lose_double_and_change_nothing(native_timescale, fresh_settings, tmp_path):
    dice = random.Random(choose_seed())
    bars = Bars.configured(fresh_settings, tmp_path).create(symbols=5, minutes=300)
    bars.sql(f"ALTER DATABASE {bars.sql('SELECT current_database()')[0][0]} SET tiering.piece_bytes = '100kB'")
    with (tmp_path / ".env").open("a") as settings:  # the killed command runs in another directory
        settings.write(f"TIERING_POLICIES={tmp_path}/deployments/policies.yaml\n")
    bars.ok("install")
    with closing(MongoClient(bars.setting("hot_mongo_url"))) as mongo:
        world = SimpleNamespace(site=bars, directory=tmp_path, mongo=lambda _: mongo.get_default_database())
        change_count = count_changes(world, EXPORT)
        states = []
        while len(states) < KILLS:
            if bars.tiers():
                bars.assert_returns_equal()
                bars.ok("untier", "bars", "--resume-tiering")
                bars.compress()
            bars.both(f"INSERT INTO bars VALUES ('late {dice.random()}', '2026-01-02Z', 1, 1, 1)")
            if ran := run_killed(world, EXPORT, dice.randint(1, change_count)):
                assert ran.code == 0, ran.err
            else:
                states += bars.sql("SELECT state FROM tiering.move ORDER BY move_id DESC LIMIT 1")[0]
            bars.assert_same_totals()
    print({state: states.count(state) for state in states})
    assert {"PLANNED", "SEALED"} < set(states)
    bars.ok(*EXPORT)
    assert set(bars.routes()) == {"chunks"}
    bars.assert_returns_equal()


def test_a_move_that_the_last_release_left_half_done_is_completed(site):
    site.create(symbols=150, minutes=720)
    # The release moves these uncompressed rows, and then fails at the first batch that has compressed ones.
    site.both("DELETE FROM bars WHERE symbol = 'S1'")
    site.both("""INSERT INTO bars SELECT 'S1', timestamptz '2025-12-26Z' + n * interval '1 s', 1, 1, 1
                 FROM generate_series(1, 900) n""")
    site.set_policy(("7d", "49d"))
    with site.entered():
        environment = os.environ | {"PYTHONPATH": str(check_out("ad546d89"))}
    for words in (["install"], EXPORT):
        done = run_program([released_python(), "-m", "tiering.cli", *words], site.directory, environment)
    assert "decompression limit" in done.stderr
    assert site.count("hot.bars_sealed") > 0

    site.ok(*EXPORT)

    assert (site.tiers(), site.count_old_rows()) == (["cold"], 0)
    site.assert_same_totals()
