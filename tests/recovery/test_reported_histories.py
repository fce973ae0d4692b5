"""Short histories after which `reconcile` or `repair` once gave a wrong result. Each asserts only what a user sees."""

import tempfile
from contextlib import closing
from datetime import timedelta
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.corrections.notes import COLD, DATASETS, DOCUMENTS, HOT, TABLE, TODAY, WARM, NotesInstallation, unit_of
from tests.recovery.restored_notes import (
    ANNA,
    BERT,
    CARL,
    COLUMNS,
    PEOPLE,
    assert_exact,
    assert_rows,
    delete_in_application,
    erase,
    lose_mongodb,
    named_ranges,
    reconcile,
    start_from_the_bucket,
)
from tests.suites.history.kill import run_killed
from tests.suites.history.model import Key
from tests.suites.history.regional_world import RegionalEnvironment
from tests.suites.history.world import WEST, clock_on
from tests.support import undone
from tests.support.setups.mistakes import BackedUpShop
from tests.support.setups.shop import FAMILY, TABLES, OrdersInstallation

pytestmark = pytest.mark.slow

OLDER = COLD + 5
both = pytest.mark.parametrize("dataset", DATASETS)


@pytest.fixture
def site(dataset, fresh_settings, tmp_path):
    return NotesInstallation.create(fresh_settings, tmp_path, dataset)


@both
def test_a_row_that_was_deleted_after_an_undo_and_before_the_backup_stays_deleted(
    dataset, fresh_two_database_settings, tmp_path
):
    site = NotesInstallation.create(fresh_two_database_settings, tmp_path, dataset)
    site.fill(dataset, (HOT, WARM))
    site.write(dataset, [WARM], [CARL])
    site.run(dataset, "merge")
    site.ok("undo", unit_of(dataset, WARM), "--at", TODAY)
    delete_in_application(site, dataset, CARL)
    site.write(dataset, [WARM + 1])
    with (undone.in_postgres if dataset == TABLE else undone.in_mongo)(site, "hot"):
        site.run(dataset, "hot-to-warm")

    assert_exact(site, dataset)


@both
def test_a_time_range_that_a_delete_emptied_stays_empty_when_only_the_bucket_is_left(site, dataset, stack):
    site.fill(dataset, (HOT, COLD, OLDER))
    site.delete(dataset, "ts < '2024-02-05' OR person = 'anna'")
    site.forget(dataset, lambda person, age, note: (person, age) != ("bert", COLD))
    lose_mongodb(site)
    start_from_the_bucket(site, dataset, stack)

    assert_exact(site, dataset)


@pytest.mark.parametrize("dataset", [DOCUMENTS])
def test_a_reopened_and_deleted_document_stays_deleted_when_only_postgresql_is_restored(site, dataset):
    policy = site.policy_file.read_text().replace("subject: person,", "subject: person, move_when: {note: first},")
    site.policy_file.write_text(policy)
    site.ok("install", "--at", TODAY)
    site.fill(dataset, (HOT, COLD))
    with undone.in_postgres(site):
        site.write(dataset, [COLD], ["anna"], "reopened")
        site.run(dataset, "hot-to-warm")
        delete_in_application(site, dataset, "anna")
        assert_rows(site, dataset)

    assert_exact(site, dataset)


@pytest.fixture
def exported(route, fresh_settings, tmp_path):
    """An ordinary table without a warm tier. The database still has the second copy of its one cold day."""
    site = NotesInstallation.configured(fresh_settings, tmp_path)
    site.expected = {TABLE: {}}
    site.policy_file.write_text(
        f"""
history: {{warm_to_cold: 30d, retention: 1000y}}
sweep: {{undo_window: 1d, grace: 1d}}
datasets:
  {TABLE}: {{class: history, table: hot.{TABLE}, time_column: ts, key: [person, ts], unit: 1d, subject: person,
    route: {route}}}
"""
    )
    site.sql(f"CREATE SCHEMA hot; CREATE TABLE hot.{TABLE} ({COLUMNS}); CREATE INDEX ON hot.{TABLE} (ts)")
    site.write(TABLE, (HOT, COLD), PEOPLE)
    site.ok("install", "--at", TODAY)
    site.run(TABLE, "warm-to-cold")
    return site


MISTAKES = {
    "update": ("update", TABLE, "--set", "note = 'wrong'", "--where", "true"),
    "delete": ("delete", TABLE, "--where", f"person = '{BERT}'"),
}


@pytest.mark.parametrize("route", ["prefer_in_place", "batches"])
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_exact_copy_in_the_database_is_preferred_to_the_file_of_a_later_mistake(exported, mistake):
    with undone.in_postgres(exported):
        exported.ok(*MISTAKES[mistake])
        erase(exported, TABLE, ANNA)

    assert_exact(exported, TABLE)


@pytest.mark.parametrize("route", ["prefer_in_place", "batches"])
def test_the_sweep_keeps_the_exact_copy_while_it_is_the_only_one(exported):
    with undone.in_postgres(exported):
        exported.ok(*MISTAKES["delete"])
        erase(exported, TABLE, ANNA)

    for _ in range(2):
        exported.sweep_at_once()
        reconcile(exported)

    assert_rows(exported, TABLE)


def test_a_failback_does_not_revive_documents_from_a_file_that_the_replaced_primary_wrote():
    kept, deleted = (Key(DOCUMENTS, -7, person) for person in (ANNA, BERT))
    with (
        tempfile.TemporaryDirectory(prefix="tiering-history-") as directory,
        closing(RegionalEnvironment(Path(directory))) as world,
    ):
        world.open()
        world.write(DOCUMENTS, {kept: 1, deleted: 2, Key(DOCUMENTS, 60_000, CARL): 3})
        world.site.ok("mirror", "--once")
        with world.cut_off():
            world.site.move(DOCUMENTS, "hot-to-warm", "warm-to-cold", at=clock_on(0))
            assert world.site.lake_keys(f"lake/{DOCUMENTS}/")
        assert world.primary == WEST
        assert world.mongo("hot")[DOCUMENTS].delete_many({"person": BERT}).deleted_count == 1

        failback = world.switch_over()

        people = world.site.ok("query", f"SELECT person FROM {DOCUMENTS} ORDER BY person", "--json").json["rows"]
        assert people == [[ANNA], [CARL]]
        assert failback["reconciled"]["losses"] == []


@both
@pytest.mark.parametrize("lost_age", [WARM, OLDER], ids=["it was warm", "its file has disappeared"])
def test_a_time_range_that_the_bucket_lacks_is_named_when_only_the_bucket_is_left(site, dataset, lost_age, stack):
    site.fill(dataset, (HOT, COLD))
    kept_keys = set(site.lake_keys())
    site.fill(dataset, [lost_age])
    for key in set(site.lake_keys()) - kept_keys:
        site.destroy_object(key)
    lose_mongodb(site)
    start_from_the_bucket(site, dataset, stack)

    done = reconcile(site)

    assert (done.code, named_ranges(done)) == (3, {unit_of(dataset, lost_age)})
    site.tiering("reconcile", "--at", TODAY, "--accept-loss")
    site.forget(dataset, lambda person, age, note: age != COLD)
    assert_rows(site, dataset)


def fill_without_a_second_copy(site, dataset):
    site.write(dataset, [HOT])
    site.write(dataset, [COLD], (ANNA, BERT))
    site.run(dataset, "hot-to-warm", "warm-to-cold")
    assert site.sweep_at_once().code == 0


@both
def test_erasures_that_empty_a_time_range_after_a_merge_are_no_loss(site, dataset):
    fill_without_a_second_copy(site, dataset)
    with undone.in_postgres(site):
        site.write(dataset, [COLD], [CARL])
        site.run(dataset, "merge")
        for person in PEOPLE:
            erase(site, dataset, person)

    assert_exact(site, dataset)


@both
def test_erasures_that_empty_a_time_range_are_no_loss_if_one_was_interrupted(site, dataset):
    fill_without_a_second_copy(site, dataset)
    [original] = site.lake_keys()
    with undone.in_postgres(site), site.mongo() as database:
        world = SimpleNamespace(site=site, directory=site.directory, mongo=lambda _: database)
        changes = count(2, 2)
        while original in site.lake_keys():
            assert run_killed(world, ("erase", "--user", ANNA, "--reason", "a request"), next(changes)) is None
        site.forget(dataset, lambda person, age, note: person == ANNA)
        erase(site, dataset, BERT)

    assert_exact(site, dataset)


def test_repair_checks_a_time_range_to_which_a_merge_only_added_rows_before_an_erasure(fresh_settings, tmp_path):
    shop = BackedUpShop.open(fresh_settings, tmp_path)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    before = shop.back_up()
    shop.both("INSERT INTO orders (number, buyer, created_at) VALUES ('late', 'buyer-number-1', '2025-01-15')")
    shop.move("orders", "merge")
    shop.erase("buyer-number-3")
    shop.ok("delete", "orders", "--where", "id < 10")

    result = shop.repair("orders", before, "--where", "id < 10")

    shop.assert_same_answer(*FAMILY)
    assert result["unchecked"] == []


@both
def test_a_lost_file_is_no_expiry_while_the_policy_keeps_its_rows(site, dataset):
    policy = site.policy_file.read_text().replace("retention: 1000y", "retention: 60d, age_from: newest_row")
    site.policy_file.write_text(policy)
    site.ok("install", "--at", TODAY)
    fill_without_a_second_copy(site, dataset)
    later = TODAY + timedelta(days=365)
    site.move(dataset, "expire", at=later)
    assert_rows(site, dataset)
    site.destroy_object(*site.lake_keys())

    done = site.tiering("reconcile", "--at", later, "--json")

    assert (done.code, named_ranges(done)) == (3, {unit_of(dataset, COLD)})
    assert site.tiering("query", f"SELECT * FROM {dataset}").code == 1


@both
@pytest.mark.parametrize("is_swept", [False, True], ids=["the older file exists", "it is swept"])
def test_an_undone_delete_is_not_in_force_again_when_only_the_bucket_is_left(site, dataset, is_swept, stack):
    site.fill(dataset, (HOT, COLD))
    [older_file] = site.lake_keys()
    site.ok("undo", "--delete", site.delete(dataset, "person = 'anna' AND ts < '2024-03-01'")["number"])
    if is_swept:
        site.destroy_object(older_file)
    lose_mongodb(site)
    start_from_the_bucket(site, dataset, stack)

    done = reconcile(site)

    assert (done.code, named_ranges(done)) == (3, {unit_of(dataset, COLD)})
    site.forget(dataset, lambda person, age, note: age == HOT or (is_swept and person == "anna"))
    assert_exact(site, dataset)


def test_children_that_were_lost_between_their_parents_move_and_their_own_are_reported(fresh_settings, stack, tmp_path):
    shop = OrdersInstallation.open(fresh_settings, tmp_path)
    shop.move("orders", "hot-to-warm", "warm-to-cold")
    shop.own("INSERT INTO orders (number, created_at) VALUES ('late', '2025-01-15')")
    shop.own("INSERT INTO items SELECT n, 611 FROM generate_series(2001, 2002) n")
    # The run stops between the two merges, because the file of the items is away for a moment.
    [key] = shop.lake_keys("lake/items/year=2025/month=01/")
    place = {"Bucket": shop.setting("lake_bucket"), "Key": key}
    contents = shop.s3().get_object(**place)["Body"].read()
    shop.destroy_object(key)
    assert shop.run("orders", "merge").code != 0
    shop.s3().put_object(**place, Body=contents)
    undone.lose_databases(shop, stack)
    shop.sql('CREATE SCHEMA "Shop"')
    shop.own(TABLES)
    shop.own("TRUNCATE orders RESTART IDENTITY CASCADE")
    shop.ok("take-over", "--confirm", shop.ok("take-over", "--json").json["phrase"])
    shop.ok("install")

    done = shop.tiering("reconcile", "--json")

    assert shop.query("SELECT count(*) FROM orders WHERE number = 'late'") == [(1,)]
    assert (done.code, named_ranges(done), done.json["lost_rows"]) == (3, {"items/2025-01-01"}, 2)
