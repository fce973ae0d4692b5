"""A flow and its command select, refuse and report alike. The moves have their own tests."""

from datetime import UTC, datetime, timedelta

import pytest

from flows.backup import backup
from flows.compact import compact
from flows.placement import placement
from flows.reconcile import reconcile
from flows.rehydrate import rehydrate
from flows.restores import rehydrate_objects
from flows.scrub import scrub
from flows.sweep import sweep
from tests.support.setups.flow_runs import artifact, run
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering.backup.catalogue import open_catalogue
from tiering.model.backup import StoreName
from tiering.settings import load_settings

pytestmark = pytest.mark.slow

POLICY = """\
shop: {hot_to_warm: 1mo, warm_to_cold: 4mo, retention: 100y}
datasets:
  orders: {class: shop, table: public.orders, time_column: ts, key: [id], unit: 1mo}
  items: {parent: orders, table: public.items, key: [id]}
backup_strategy:
  postgresql: {method: logical, full: every 1h, retention: 7d}
"""
TABLES = """
    CREATE TABLE orders (id int PRIMARY KEY, ts timestamptz NOT NULL);
    CREATE TABLE items (id int PRIMARY KEY, order_id int NOT NULL REFERENCES orders);
    CREATE INDEX ON orders (ts); CREATE INDEX ON items (order_id);
    INSERT INTO orders VALUES (1, %s), (2, %s); INSERT INTO items VALUES (1, 1), (2, 2);
"""
CLICKS = "  clicks: {class: shop, collection: clicks, time_column: ts, key: [ts, _id], unit: 1mo}\n"
ABSENT = "  absent: {class: shop, table: public.absent, time_column: ts, key: [id], unit: 1mo}\n"


def write_policy(shop, first_dataset=""):
    text = POLICY.replace("datasets:\n", f"datasets:\n{first_dataset}")
    (shop.directory / "deployments" / "policies.yaml").write_text(text)


def install_shop(settings, directory):
    """Install a family of two tables, without MongoDB."""
    shop = Installation.configured(
        settings.model_copy(update={"hot_mongo_url": None, "warm_mongo_url": None}), directory
    )
    write_policy(shop)
    shop.sql(TABLES, (NOW, days_ago(210)))
    shop.ok("install")
    return shop


@pytest.fixture(scope="module")
def shared_shop(module_settings, tmp_path_factory):
    return install_shop(module_settings, tmp_path_factory.mktemp("shop"))


@pytest.fixture
def shop(prefect, shared_shop):
    """For tests that move nothing."""
    write_policy(shared_shop)
    with shared_shop.entered():
        yield shared_shop


@pytest.fixture
def own_shop(prefect, fresh_settings, tmp_path):
    shop = install_shop(fresh_settings, tmp_path)
    with shop.entered():
        yield shop


def test_a_late_run_dates_its_backup_when_it_begins(shop):
    started_at = datetime.now(UTC)
    [backup_id] = backup(StoreName.LAKE, proof=False, at=started_at - timedelta(hours=3)).backup_ids
    assert open_catalogue(load_settings()).entry(backup_id).backup.began_at >= started_at


def test_both_report_what_a_logical_backup_cannot_guarantee(shop):
    command = shop.ok("backup", "postgresql", "--no-prove", "--json")
    caveat = command.json["backups"][0]["consistency"]
    assert caveat in command.err
    assert caveat in backup(StoreName.POSTGRESQL, proof=False).summary


def test_neither_fails_a_backup_that_only_the_table_of_backups_lacks(shop):
    shop.sql("ALTER TABLE tiering.backup ADD CONSTRAINT refuse CHECK (false) NOT VALID", database="warm")
    remark = "could not update the table tiering.backup"
    assert remark in shop.ok("backup", "lake", "--no-prove").err
    assert remark in backup(StoreName.LAKE, proof=False).summary
    shop.sql("ALTER TABLE tiering.backup DROP CONSTRAINT refuse", database="warm")


def test_both_leave_out_collections_without_mongodb(shop):
    write_policy(shop, CLICKS)
    placed = shop.ok("placement", "--apply", "--at", NOW, "--json").json
    assert [entry["dataset"] for entry in placed["datasets"]] == ["orders", "items"]
    assert run(placement, at=NOW).is_completed()


def test_both_place_the_other_datasets_if_one_fails(shop):
    write_policy(shop, ABSENT)
    command = shop.tiering("placement", "--apply", "--at", NOW, "--json")
    assert (command.code, [entry["dataset"] for entry in command.json["datasets"]]) == (1, ["orders", "items"])
    assert run(placement, at=NOW).message.startswith("1 failed; 0 dates changed. absent: ")


def test_both_refuse_a_bad_duration_even_if_no_unit_is_cold(shop):
    command = shop.tiering("rehydrate", "orders", "--from", days_ago(900), "--to", days_ago(800), "--for", "soon")
    ended = run(rehydrate, dataset="orders", begin=days_ago(900), end=days_ago(800), keep_for="soon")
    assert "soon" in command.err
    assert (ended.is_failed(), "soon" in ended.message) == (True, True)


def test_both_refuse_to_restore_a_range_of_no_dataset(shop):
    assert "no objects were selected" in shop.tiering("objects", "restore", "--to", NOW).err
    assert "no objects were selected" in run(rehydrate_objects, end=NOW).message


def test_both_scrub_a_child_with_its_parent_and_report_the_copy_that_the_sweep_keeps(own_shop):
    own_shop.move("orders", "hot-to-warm", "warm-to-cold")
    [key] = (key for key in own_shop.lake_keys("lake/items/") if key.endswith(".parquet"))
    own_shop.destroy_object(key)

    assert own_shop.tiering("scrub", "--dataset", "orders", "--dry-run").code == 3
    assert scrub("orders", dry_run=True, return_state=True).is_failed()

    swept = own_shop.ok("sweep", "--at", days_ago(-30), "--json").json["swept"]
    reasons = [entry["reason"].removeprefix("kept: ") for entry in swept if entry["reason"].startswith("kept: ")]
    assert reasons[0] in sweep(at=days_ago(-30)).summary


def test_the_dry_runs_of_both_say_that_the_stores_have_diverged(own_shop, caplog):
    own_shop.move("orders", "hot-to-warm")
    own_shop.sql("DELETE FROM tiering.mark", database="warm")  # as after a restore of the ledger
    divergences = own_shop.ok("reconcile", "--dry-run", "--json").json["divergences"]
    caplog.clear()

    compact(dry_run=True)
    assert "This result may be wrong" in caplog.text

    reconcile(dry_run=True)
    assert divergences[0] in [row["detail"] for row in artifact("reconcile")]
