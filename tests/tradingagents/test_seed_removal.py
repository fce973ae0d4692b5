"""A trial is harmless: `seed` locks nothing, names all that it writes, asks first, and removes only its own rows."""

import io
import os
import pty
import sys
from contextlib import redirect_stdout

import pytest

from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.installation import NOW
from tests.text.outputs import terminal
from tiering.cli import main as cli

pytestmark = pytest.mark.slow

SEED = ("seed", "--symbols", "1", "--days", "1", "--at", NOW.isoformat(), "--json")
REMOVE = ("seed", "--remove", "--at", NOW, "--json")


@pytest.fixture
def install(fresh_settings, tmp_path):
    return lambda *datasets: FewDatasets.on(fresh_settings, tmp_path, *datasets)


def count_hot(site, table):
    return site.sql(f"SELECT count(*) FROM hot.{table}")[0][0]


def list_keys(site):
    versions = site.s3().list_object_versions(Bucket=site.setting("files_bucket"), Prefix="models/")
    return sorted({version["Key"] for version in versions.get("Versions", [])})


def seed_on_terminal(site, answer):
    ours, theirs = pty.openpty()
    os.write(ours, answer)
    stdin = sys.stdin
    try:
        with open(theirs) as sys.stdin, terminal(), redirect_stdout(io.StringIO()), site.entered():
            return cli.run(list(SEED))
    finally:
        sys.stdin = stdin
        os.close(ours)


def test_a_locked_dataset_is_seeded_only_if_its_class_is_named(install):
    site = install("audit_log", "positions")
    summary = site.ok(*SEED).json
    assert count_hot(site, "audit_log") == 0
    assert summary["left_out"] == ["audit_log"]
    assert summary["state_tables"] == {"positions": count_hot(site, "positions")}
    assert "nobody can delete" in site.ok(*SEED, "--class", "audit_logs").err
    assert count_hot(site, "audit_log") > 0
    site.ok(*REMOVE, "--class", "audit_logs")
    assert count_hot(site, "audit_log") == 0
    assert count_hot(site, "positions") > 0


def test_a_terminal_is_asked_only_beside_data(install):
    site = install("index_bars", "positions")
    assert seed_on_terminal(site, b"n\n") == 0
    site.sql("DELETE FROM hot.positions")
    site.add_bars(NOW, 1, "index_bars")
    assert seed_on_terminal(site, b"n\n") == 1
    assert count_hot(site, "positions") == 0
    assert seed_on_terminal(site, b"y\n") == 0
    assert count_hot(site, "positions") > 0


@pytest.mark.parametrize(("table", "column"), [("market_bars", "volume"), ("technical_indicators", "value")])
def test_rows_go_from_every_tier_but_not_a_users_with_the_same_key(install, table, column):
    site = install(table)
    (database,) = site.sql("SELECT current_database()")[0]
    site.sql(f"ALTER DATABASE \"{database}\" SET timezone = 'Asia/Shanghai'")
    site.ok(*SEED)
    own_rows = site.sql(
        f"UPDATE hot.{table} SET {column} = 7 WHERE (ts AT TIME ZONE 'UTC')::time = '15:30' RETURNING 1"
    )
    site.move(table, "hot-to-warm", "compress", "warm-to-cold")
    assert site.sql("SELECT DISTINCT tier::text FROM tiering.unit ORDER BY 1") == [("cold",), ("warm",)]
    site.ok(*REMOVE)
    assert site.count(table, f"{column} = 7") == len(own_rows) > 0
    assert site.count(table) == len(own_rows)


def test_documents_go_from_every_tier_unless_they_were_edited(install):
    site = install("news")
    site.ok(*SEED, "--symbols", 16)
    with site.mongo() as database:
        assert database.news.count_documents({"publish_time": {"$type": "string"}}) > 0
        database.news.update_one({"publish_time": NOW}, {"$set": {"note": "mine"}})
    site.move("news", "hot-to-warm", "warm-to-cold")
    assert site.lake_keys()
    site.ok(*REMOVE)
    assert site.count("news") == 1
    with site.mongo() as database:
        assert [document.get("note") for document in database.news.find()] == ["mine"]


def test_state_rows_and_files_stay_if_held_or_changed(install):
    site = install("positions", "user_configurations", "alert_triggers", "model_artifacts")
    site.sql("INSERT INTO hot.user_configurations VALUES ('user-00000', '{}', %s)", (NOW,))
    site.ok(*SEED)
    site.move("model_artifacts", "archive")
    keys = list_keys(site)
    site.s3().put_object(Bucket=site.setting("files_bucket"), Key=keys[0], Body=b"mine")
    for name in ("positions", "model_artifacts"):
        site.ok("hold", "place", name, "--reason", "case 1")
    assert site.tiering(*REMOVE).code == 1
    assert count_hot(site, "positions") > 0
    assert list_keys(site) == keys
    assert count_hot(site, "alert_triggers") == 0
    for name in ("positions", "model_artifacts"):
        site.ok("hold", "lift", name, "--reason", "closed")
    site.ok(*REMOVE)
    assert count_hot(site, "positions") == 0
    assert site.sql("SELECT user_id, settings FROM hot.user_configurations") == [("user-00000", {})]
    assert list_keys(site) == keys[:1]


def test_seeding_does_not_backdate_a_users_file_with_a_samples_key(install):
    site = install("model_artifacts")
    site.ok(*SEED)
    (key,) = site.sql("SELECT object_key FROM tiering.object ORDER BY created_at")[0]
    site.s3().put_object(Bucket=site.setting("files_bucket"), Key=key, Body=b"mine")
    site.ok(*SEED)
    assert site.sql("SELECT object_key FROM tiering.object WHERE size_bytes = 4") == []


def test_samples_that_cannot_be_recognized_are_refused(install):
    site = install("positions")
    assert "no run of `tiering seed` is recorded" in site.tiering(*REMOVE).err
    site.ok(*SEED)
    site.sql(
        """INSERT INTO tiering.audit (actor, action, dataset, details)
           SELECT actor, action, dataset, details || '{"checksum": "0"}' FROM tiering.audit WHERE action = 'seed'"""
    )
    assert "cannot be recognized" in site.tiering(*REMOVE).err
    assert count_hot(site, "positions") > 0


@pytest.mark.parametrize("dataset", ["financial_statements", "user_activity", "trading_signals"])
def test_as_many_rows_are_removed_as_were_written(install, dataset):
    site = install(dataset)
    (seeded,) = site.ok(*SEED).json["seeded"]
    (removed,) = site.ok(*REMOVE).json["removed"]
    assert removed["rows"] == seeded["rows"] > 0
    assert site.count(dataset) == 0
