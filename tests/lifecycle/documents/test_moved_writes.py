"""By default, a write to a moved document ends as in a plain collection, or in an error that loses nothing."""

import asyncio
import re
from datetime import UTC, datetime, timedelta

import pytest
from bson import ObjectId
from pymongo.errors import OperationFailure, WriteError

from tests.support.setups.installation import NOW, Installation, days_ago
from tiering import errors
from tiering.access import Budgets, open_access
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition
from tiering.monitor.data import collect_obstacles, collect_quarantines

pytestmark = pytest.mark.slow

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: never}
datasets:
  hits: {class: web, collection: hits, time_column: at, unit: 1mo, fields: {n: long}, key: [_id]%s}
"""
COLD = days_ago(600)
WARM = days_ago(200)
TOTAL = "SELECT sum(n)::bigint AS total FROM hits"
POSITIVE = {"$jsonSchema": {"properties": {"n": {"minimum": 0}}}}


def object_id(at):
    return ObjectId(ObjectId.from_datetime(at).binary[:4] + b"counters")


class Hits(Installation):
    def declare(self, keys=""):
        (self.directory / "deployments" / "policies.yaml").write_text(POLICY % (keys and f", {keys}"))

    def fill(self, make_id=object_id):
        self.hits.insert_many({"_id": make_id(at), "at": at, "page": "/", "n": 1000} for at in (COLD, WARM, NOW))
        self.ok("install")
        return [make_id(COLD), make_id(WARM)]

    def tier(self):
        self.move("hits", "hot-to-warm", "warm-to-cold")

    def total(self, condition="true"):
        return self.ok("query", f"{TOTAL} WHERE {condition}", "--json").json["rows"][0][0]

    def client(self, method, *arguments, **options):
        async def call():
            async with open_access(budgets=Budgets(hot=120.0, warm=120.0, cold=120.0, write=120.0)) as access:
                return await getattr(access, method)("hits", *arguments, **options)

        with self.entered():
            return asyncio.run(call())

    def metrics(self, collect):
        with self.entered(), open_current_stores() as stores:
            return {series.name: value for series, value in collect(stores).values.items() if value}


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = Hits.configured(fresh_settings, tmp_path)
    site.declare()
    with site.mongo() as database:
        site.hits = database.hits
        yield site


def refused():
    return pytest.raises(WriteError, match="late: accept")


def test_writes_with_a_moved_time_or_object_id_are_refused_and_the_others_work(site):
    site.hits.create_index(["page", "at"], unique=True)
    early_id = site.hits.insert_one({"_id": object_id(days_ago(400)), "page": "undated"}).inserted_id
    keys = site.fill()
    site.tier()

    for key, at in zip(keys, (COLD, WARM), strict=True):
        for inserted in ({"at": at, "page": "/"}, {"at": days_ago(1)}, {}):
            with refused():
                site.hits.update_one({"_id": key}, {"$inc": {"n": 1}, "$setOnInsert": inserted}, upsert=True)
        with refused():
            site.hits.update_one({"page": "/", "at": at}, {"$inc": {"n": 1}}, upsert=True)
    site.hits.insert_many([{"at": NOW, "n": 1}, {"n": 1}, {"_id": "text", "page": "a"}, {"at": days_ago(400), "n": 1}])
    site.hits.update_one({"at": NOW, "page": "/"}, {"$inc": {"n": 1}})
    site.hits.insert_one(site.hits.find_one_and_delete({"_id": early_id}))
    assert site.total() == 3004

    site.ok("untier", "hits", "--from", f"{WARM:%Y-%m}-01", "--to", f"{NOW:%F}")
    site.hits.insert_one(site.hits.find_one_and_delete({"_id": keys[1]}))
    with refused():
        site.hits.insert_one({"at": COLD, "page": "other"})
    site.ok("untier", "hits")
    assert not site.hits.options().get("validator")


def test_a_lost_validator_is_made_again_from_the_tiers(site):
    keys = site.fill(lambda at: object_id(days_ago(1) - (at - COLD)))  # the cold document has the greatest
    site.tier()
    site.hits.database.command("collMod", "hits", validator=POSITIVE)
    site.hits.database.tiering_writes.drop()

    site.ok("install")

    with refused():
        site.hits.insert_one({"_id": keys[0], "at": NOW})
    site.declare("late: accept")
    site.ok("install")
    assert site.hits.options()["validator"] == POSITIVE


def test_the_owners_validator_keeps_working_and_is_restored(site, tmp_path):
    site.hits.database.create_collection("hits", validator=POSITIVE, validationLevel="strict")
    options = site.hits.options()
    site.fill()
    site.tier()
    with pytest.raises(WriteError):
        site.hits.update_one({}, {"$set": {"n": -1}})
    site.hits.update_one({}, {"$inc": {"n": 1}})
    for count, code in ((-5, 1), (5, 0)):
        (tmp_path / "old.csv").write_text(f"at,n\n{WARM.isoformat()},{count}\n")
        assert site.tiering("load", tmp_path / "old.csv", "--dataset", "hits").code == code
    site.move("hits", "merge")
    assert site.total() == 3006

    site.ok("untier", "hits")
    site.ok("uninstall", "--yes")

    assert site.hits.options() == options | {"validationAction": "error"}


def test_a_text_id_with_a_new_time_fails_the_reads_that_need_it(site):
    keys = site.fill(lambda at: f"page {at:%F}")
    site.tier()
    for key in keys:
        update = {"$inc": {"n": 1}, "$setOnInsert": {"at": days_ago(5), "page": "/"}}
        site.hits.update_one({"_id": key}, update, upsert=True)

    for condition in ("true", f"\"at\" > '{days_ago(9)}'", "n = 1001"):
        ran = site.tiering("query", f"{TOTAL} WHERE {condition}")
        assert (ran.code, "tiering conflicts hits" in ran.err) == (1, True)
    with pytest.raises(errors.DocumentConflict):
        site.client("read", days_ago(9), days_ago(-1))
    assert site.total(f"_id = 'page {NOW:%F}'") == 1000
    assert site.metrics(collect_quarantines) == {"document_conflicts": 2}

    site.ok("conflicts", "hits", "--combine", "--add", "n")
    assert (site.total(), site.metrics(collect_quarantines)) == (3002, {})
    site.hits.delete_many({"_id": {"$in": keys}})
    assert site.total() == 1000


@pytest.mark.parametrize("is_quarantined", [False, True])
def test_a_document_that_is_deleted_after_its_conflict_was_resolved_stays_deleted(site, is_quarantined):
    site.declare("late: accept")
    keys = site.fill()
    site.tier()
    site.hits.insert_many({"_id": key, "at": at, "n": 1} for key, at in zip(keys, (COLD, WARM), strict=True))
    if is_quarantined:
        assert site.tiering("run", "merge", "--dataset", "hits", "--at", NOW).code == 3

    site.ok("conflicts", "hits", "--replace")
    site.hits.delete_many({"_id": {"$in": keys}})

    assert site.total() == 1000
    site.move("hits", "merge")
    site.ok("fsck", "--deep", "--at", NOW)


def test_a_version_that_a_hold_has_kept_is_removed_by_the_first_run_after_the_hold(site, caplog):
    keys = site.fill(lambda at: f"page {at:%F}")
    site.tier()
    site.hits.insert_many({"_id": key, "at": NOW, "n": 1} for key in keys)
    site.ok("hold", "place", "hits", "--reason", "a lawsuit")
    site.ok("conflicts", "hits", "--replace")
    assert caplog.text.count("legal hold") == 2
    site.ok("hold", "lift", "hits", "--reason", "settled")

    site.move("hits", "hot-to-warm")
    site.hits.delete_many({"_id": {"$in": keys}})

    assert site.total() == 1000


def test_a_document_that_a_load_has_replaced_can_be_updated_and_deleted(site, tmp_path):
    keys = site.fill(lambda at: f"page {at:%F}")
    site.tier()
    lines = [f"{key},{at.isoformat()},1" for key, at in zip(keys, (COLD, WARM), strict=True)]
    (tmp_path / "new.csv").write_text("\n".join(["_id,at,n", *lines]))
    site.ok("load", tmp_path / "new.csv", "--dataset", "hits", "--on-conflict", "replace")

    site.hits.update_many({"_id": {"$in": keys}}, {"$inc": {"n": 1}})
    assert site.total() == 1004
    site.hits.delete_many({"_id": {"$in": keys}})
    assert site.total() == 1000


def test_a_read_fails_if_a_missing_file_could_have_another_version(site):
    cold_key, _ = site.fill(lambda at: f"page {at:%F}")
    site.tier()
    site.hits.update_one({"_id": cold_key}, {"$inc": {"n": 1}, "$setOnInsert": {"at": NOW}}, upsert=True)
    (key,) = site.lake_keys("lake/hits/year")
    site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=key)

    ran = site.tiering("query", f"{TOTAL} WHERE \"at\" > '{days_ago(9)}'")

    assert (ran.code, key in ran.err) == (1, True), ran


def test_a_client_without_the_lake_fails_while_a_conflict_is_known(site):
    cold_key, _ = site.fill(lambda at: f"page {at:%F}")
    site.tier()
    site.hits.update_one({"_id": cold_key}, {"$inc": {"n": 1}, "$setOnInsert": {"at": NOW}}, upsert=True)
    assert site.tiering("query", TOTAL).code == 1
    settings = site.directory / ".env"
    settings.write_text(re.sub(r"(?m)^TIERING_S3_.*\n", "", settings.read_text()))

    with pytest.raises(errors.DocumentConflict):
        site.client("read", days_ago(9), days_ago(-1))


@pytest.mark.parametrize(
    ("transitions", "error"), [(1, errors.DocumentConflict), (2, errors.SettingsError)], ids=["warm", "cold"]
)
def test_a_client_without_the_lake_misses_no_new_conflict(site, transitions, error):
    old_key, _ = site.fill(lambda at: f"page {at:%F}")
    site.move("hits", *("hot-to-warm", "warm-to-cold")[:transitions])
    settings = site.directory / ".env"
    settings.write_text(re.sub(r"(?m)^TIERING_S3_.*\n", "", settings.read_text()))
    if transitions == 1:
        assert len(site.client("read", days_ago(9), days_ago(-1))) == 1
    site.hits.update_one({"_id": old_key}, {"$inc": {"n": 1}, "$setOnInsert": {"at": NOW}}, upsert=True)

    with pytest.raises(error):
        site.client("read", days_ago(9), days_ago(-1))


def test_ids_that_deep_archive_would_hide_stop_the_moves(site):
    archive = "storage: {DEEP_ARCHIVE: 1y}"
    site.declare(archive)
    site.fill()
    site.tier()
    site.hits.insert_one({"_id": "page", "at": days_ago(120), "n": 1})
    for transition in ("hot-to-warm", "storage-class"):
        ran = site.tiering("run", transition, "--dataset", "hits", "--at", NOW)
        assert (ran.code, 'acknowledge: ["deep_archive"]' in ran.err) == (1, True), ran

    site.declare(f"{archive}, acknowledge: [deep_archive]")
    site.move("hits", "hot-to-warm")
    assert site.hits.count_documents({}) == 1
    site.declare(archive)
    assert site.metrics(collect_obstacles) == {"dataset_obstacles": 1}


def test_a_range_that_has_moved_too_early_accepts_only_new_documents(site):
    now = datetime.now(UTC)
    site.hits.insert_one({"at": now, "n": 1000})
    site.ok("install")
    site.ok("run", "hot-to-warm", "--at", now + timedelta(days=200))
    with refused():
        site.hits.update_one({"at": now}, {"$inc": {"n": 1}}, upsert=True)
    site.hits.insert_one({"at": datetime.now(UTC) + timedelta(seconds=1), "n": 1})
    assert site.total() == 1001


def test_the_client_replaces_a_moved_document_without_a_conflict(site):
    site.declare("late: accept")
    keys = site.fill()
    site.tier()
    site.client("write", [{"_id": key, "at": at, "n": 1} for key, at in zip(keys, (COLD, WARM), strict=True)])
    assert site.total() == 1002
    site.move("hits", "merge")
    site.ok("undo", f"hits/{WARM:%Y-%m}-01")
    assert site.total() == 1002


@pytest.mark.parametrize(
    ("name", "key", "options"),
    [("ttl:rule", "expireAt", {"expireAfterSeconds": 0}), ("unique:rule", "n", {"unique": True, "sparse": True})],
)
def test_an_index_that_moved_documents_would_escape_stops_the_moves(site, name, key, options):
    site.hits.create_index(key, name="rule", **options)
    site.hits.insert_many([{"at": WARM}, {"at": NOW}])
    assert name in site.ok("install").err

    ran = site.tiering("run", "hot-to-warm", "--dataset", "hits", "--at", NOW)

    assert (ran.code, name in ran.err, site.hits.count_documents({})) == (1, True, 2)
    assert site.metrics(collect_obstacles) == {"dataset_obstacles": 1}
    site.declare(f'acknowledge: ["{name}"]')
    site.move("hits", "hot-to-warm")
    assert site.hits.count_documents({}) == 1


def test_a_rehydrated_copy_refuses_writes(site):
    site.fill()
    site.tier()
    site.ok("rehydrate", "hits", "--from", COLD, "--to", COLD + timedelta(days=1), "--for", "1d")
    (name,) = site.hits.database.list_collection_names(filter={"name": {"$regex": "^rehydrated_"}})
    copy = site.hits.database[name]
    for write in (lambda: copy.update_many({}, {"$inc": {"n": 1}}), lambda: copy.delete_many({})):
        with pytest.raises(OperationFailure):
            write()
    assert copy.find_one()["n"] == 1000
    site.ok("install")


def test_a_delete_during_a_move_is_final_for_every_reader_and_for_an_undo(site):
    site.declare("late: replace")
    site.hits.insert_many([{"at": NOW}, {"at": WARM, "n": 0}])
    site.ok("install")
    site.tier()
    site.hits.insert_many({"_id": key, "at": WARM, "n": 10**key} for key in range(3))
    with site.entered(), open_current_stores() as stores:
        dataset = lifecycle.require_dataset(stores, "hits")
        ids = lifecycle.begin_moves(stores, lifecycle.plan_dataset(stores, dataset, NOW, [Transition.MERGE]))
        lifecycle.run_moves(stores, ids, NOW, "test", list(MoveStep)[:-1])
        with stores.ledger.lease(ids[0], "killed") as record:
            context = MoveContext(stores, dataset, record, NOW, "killed")
            kind_of(dataset).effects_of(context).commit(context)
    site.hits.delete_one({"_id": 2})
    site.hits.update_one({"_id": 0}, {"$inc": {"n": 1}})

    assert site.total() == 12
    assert [document["n"] for document in site.client("read", COLD, days_ago(1))] == [2, 10, 0]
    site.ok("undo", f"hits/{WARM:%Y-%m}-01")
    assert (site.hits.distinct("n"), site.total()) == ([2, 10], 12)


def test_ids_sort_by_their_type_as_in_mongodb(site):
    keys = [ObjectId("0" * 24), ObjectId("b" * 24), "a", "z", "c" * 24, '"quoted', 5]
    site.hits.insert_many({"_id": key, "at": NOW, "n": n} for n, key in enumerate(keys))
    site.ok("install")
    rows = site.ok("query", "SELECT n FROM hits ORDER BY _id", "--json").json["rows"]
    assert rows == [[document["n"]] for document in site.hits.find().sort("_id")]
    assert site.total("_id > 'a'") == sum(document["n"] for document in site.hits.find({"_id": {"$gt": "a"}}))


def test_the_first_run_says_which_writes_will_be_refused(site):
    site.hits.insert_many([{"at": WARM}, {"at": NOW}])
    assert "A validator on hits will refuse" in site.ok("run", "--dry-run", "--at", NOW).err


def test_a_strict_validator_that_arrives_later_does_not_refuse_updates_of_waiting_documents(site):
    site.declare("move_when: {page: /}")
    site.hits.insert_one({"_id": "waiting", "at": WARM, "page": "open", "n": 1})
    site.fill()
    site.tier()
    site.hits.database.command("collMod", "hits", validator=POSITIVE, validationLevel="strict")
    site.tiering("run", "--at", NOW)
    site.hits.update_one({"_id": "waiting"}, {"$inc": {"n": 1}})
    assert site.total() == 3002
