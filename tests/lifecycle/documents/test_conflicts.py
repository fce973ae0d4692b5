"""Upserts that miss a moved document, number types of `_id`s, and collations. The oracle is an untiered twin."""

import asyncio

import pytest
from bson import Decimal128, Int64
from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument

from tests.support import undone
from tests.support.setups.installation import NOW, Installation, days_ago
from tiering import errors
from tiering.access import Budgets, open_access
from tiering.cli.lifecycle.transitions import shown_name
from tiering.context import open_current_stores
from tiering.ingest import documents as adopted
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.documents.guard import ReplacementGuard
from tiering.lifecycle.documents.locations import hot_collection
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import Transition
from tiering.monitor.data_map import collect_maps
from tiering.monitor.plan.attention import data_issues

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 3y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  posts: {class: web, collection: posts, time_column: at, unit: 1mo, fields: {author: text, views: long}, key: [_id]}
"""
COLD = 0
WARM = 10
HOT = 20
"""The first of the three `_id`s in each tier."""
TIMES = {COLD: days_ago(600), WARM: days_ago(200), HOT: NOW}
REMEDY = "tiering conflicts posts"
IGNORE_CASE = {"locale": "en", "strength": 2}


class Posts(Installation):
    def fill(self, keys="", spell=int, **options):
        self.declare(keys)
        for name in ("posts", "twin"):
            self.database.create_collection(name, **options).insert_many(
                {"_id": spell(first + n), "at": at, "author": author, "title": "kept", "views": 100}
                for first, at in TIMES.items()
                for n, author in enumerate(("anna", "ANNA", "person-4711"))
            )
        self.ok("install")
        return self

    def declare(self, keys):
        keys = keys if "late" in keys else f"late: accept, {keys}"
        (self.directory / "deployments" / "policies.yaml").write_text(POLICY.replace("[_id]", f"[_id], {keys}"))

    def tier(self):
        self.move("posts", "hot-to-warm", "warm-to-cold")

    def run(self, transition, at=NOW):
        return self.tiering("run", shown_name(transition), "--dataset", "posts", "--at", at)

    def both(self, method, *arguments, **options):
        for name in ("posts", "twin"):
            getattr(self.database[name], method)(*arguments, **options)

    def count_view(self, key, **inserted):
        self.both("update_one", {"_id": key}, {"$inc": {"views": 1}, "$setOnInsert": inserted}, upsert=True)

    def client(self, method, **options):
        async def call():
            async with open_access(budgets=Budgets(hot=120.0, warm=120.0, cold=120.0, write=120.0)) as access:
                return await getattr(access, method)("posts", days_ago(700), days_ago(-1), **options)

        with self.entered():
            return asyncio.run(call())

    def conflict_count(self):
        return self.tiering("conflicts", "posts", "--json").json["conflicts"]

    def attention(self):
        with self.entered(), open_current_stores() as stores:
            return [item.title for item in data_issues(collect_maps(stores))]

    def require_twin_after_untier(self):
        self.ok("untier", "posts")
        ours, twins = (self.database.get_collection(name, CodecOptions(RawBSONDocument)) for name in ("posts", "twin"))
        assert sorted(document.raw for document in ours.find()) == sorted(document.raw for document in twins.find())


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = Posts.configured(fresh_settings, tmp_path)
    with site.mongo() as site.database:
        yield site


@pytest.mark.slow
def test_an_upsert_with_operators_costs_no_field(site):
    site.fill(spell="p{}".format).tier()
    for first in (COLD, WARM):
        site.count_view(f"p{first}", at=TIMES[first])
        site.count_view(f"p{first + 1}")
        site.count_view(f"p{first + 2}", at=NOW)
    query = site.tiering("query", "SELECT sum(views) FROM posts")
    merge = site.run("merge")
    assert (merge.code, REMEDY in merge.err, query.code, "6 hot documents" in query.err) == (3, True, 1, True)
    assert site.attention() == ["6 documents in conflict", "2 quarantined units"]
    site.ok("release", "posts", "--force", "--reason", "this is not a checkpoint")
    assert (site.run("merge").code, site.sweep_at_once().code) == (3, 0)
    for wrong in (("--add", "viewz"), ("--add", "at"), ("--id", "p20"), ("--id", "{"), ("--replace",)):
        assert site.tiering("conflicts", "posts", "--combine", *wrong).code == 2
    for resolved in (6, 0):
        ran = site.ok("conflicts", "posts", "--combine", "--add", "views", "--keep", "at", "--json")
        assert ran.json == {"resolved": resolved, "conflicts": 0}
    assert (site.run("merge").code, site.attention(), site.count("posts", "views = 101")) == (0, [], 6)
    site.require_twin_after_untier()


@pytest.mark.slow
def test_an_undated_upsert_survives_an_export_and_stops_untier_and_deletes(site):
    site.fill().move("posts", "hot-to-warm")
    site.count_view(COLD)
    site.count_view(Int64(WARM))
    with pytest.raises(errors.DocumentConflict):
        site.client("read", where={"views": 101})
    site.move("posts", "warm-to-cold", "merge")
    assert site.sweep_at_once().code == 0
    assert REMEDY in site.tiering("delete", "posts", "--where", "views < 5").err
    with pytest.raises(errors.DocumentConflict):
        site.client("delete", where={"author": "anna"})
    for _ in range(2):
        untier = site.tiering("untier", "posts")
        assert (untier.code, REMEDY in untier.err, site.database.posts.count_documents({})) == (1, True, 5)
    site.ok("conflicts", "posts", "--combine", "--add", "views")
    assert site.client("delete", where={"_id": COLD}).row_count == 1
    site.database.twin.delete_one({"_id": COLD})
    site.require_twin_after_untier()


@pytest.mark.slow
def test_an_upsert_during_a_move_is_noticed(site):
    site.fill().tier()
    at = days_ago(120)
    site.both("insert_one", {"_id": 99, "at": at})
    with site.entered(), open_current_stores() as stores:
        dataset = lifecycle.require_dataset(stores, "posts")
        ids = lifecycle.begin_moves(stores, lifecycle.plan_dataset(stores, dataset, NOW, [Transition.HOT_TO_WARM]))
        (result,) = lifecycle.run_moves(stores, ids, NOW, "test", list(MoveStep)[:-1])
        guard = ReplacementGuard(MoveContext(stores, dataset, result.record, NOW, "test"))
        site.count_view(COLD, at=at)
        with pytest.raises(errors.DocumentConflict):
            list(guard.check_batches(hot_collection(stores, dataset).read(result.record.unit)))
        lifecycle.run_moves(stores, ids, NOW, "test")
    site.count_view(WARM, at=days_ago(160))
    assert (site.run("hot-to-warm").code, site.run("merge").code, site.conflict_count()) == (3, 3, 2)
    site.ok("conflicts", "posts", "--combine", "--add", "views", "--keep", "at")
    site.move("posts", "hot-to-warm", "merge")
    site.ok("fsck", "--deep", "--at", NOW)
    assert site.attention() == []
    site.require_twin_after_untier()


@pytest.mark.slow
def test_the_owner_or_the_policy_allows_a_replacement_which_can_be_undone(site):
    site.fill().tier()
    site.count_view(WARM, at=TIMES[WARM], author="anna", title="kept")
    for first in (COLD, WARM):
        site.both("replace_one", {"_id": first + 1}, {"at": TIMES[first]}, upsert=True)
    assert (site.run("merge").code, site.conflict_count()) == (3, 3)
    site.ok("conflicts", "posts", "--id", f'{{"$numberInt": "{WARM}"}}', "--combine", "--add", "views")
    site.ok("conflicts", "posts", "--id", f'{{"$numberInt": "{WARM + 1}"}}', "--replace")
    site.run("merge")
    assert site.database.posts.count_documents({}) == 4
    site.declare("late: replace")
    assert (site.run("merge").code, site.database.posts.count_documents({})) == (0, 3)
    site.ok("undo", f"posts/{TIMES[COLD]:%Y-%m}-01")
    site.declare("")
    (listed,) = site.tiering("conflicts", "posts", "--json").json["documents"]
    assert (listed["missing"], listed["moved"]["title"]) == (["author", "title", "views"], "kept")
    site.ok("conflicts", "posts", "--replace")
    site.require_twin_after_untier()


@pytest.mark.slow
def test_a_kept_version_obeys_erasure_holds_and_retention(site):
    site.fill("subject: author").tier()
    for key in (COLD + 2, WARM + 2):
        site.count_view(key)
    assert site.conflict_count() == 2
    site.database.twin.drop()  # an erasure reports every collection that mentions the person
    assert site.ok("erase", "--user", "ANNA", "--reason", "a request", "--json").json["complete"]
    assert REMEDY in site.tiering("erase", "--user", "person-4711", "--reason", "a request").err
    site.ok("conflicts", "posts", "--combine")
    assert site.ok("erase", "--user", "person-4711", "--reason", "a request", "--json").json["complete"]
    assert (site.conflict_count(), site.database.posts.distinct("_id")) == (0, [HOT])
    site.count_view(COLD, at=TIMES[COLD])
    policy = site.directory / "deployments" / "policies.yaml"
    policy.write_text(policy.read_text().replace("retention: 3y", "retention: 18mo"))
    later = days_ago(-30)
    site.both("insert_one", {"_id": 99, "at": later})
    site.ok("hold", "place", "posts", "--reason", "a lawsuit")
    assert (site.run("merge", later).code, site.conflict_count()) == (3, 1)
    site.ok("hold", "lift", "posts", "--reason", "settled")
    site.move("posts", "merge", "expire", at=later)
    assert (site.conflict_count(), site.count("posts", f"\"at\" < '{days_ago(300)}'")) == (0, 0)


@pytest.mark.slow
def test_a_conflict_does_not_keep_an_idle_collection_from_expiring(site):
    site.fill().tier()
    site.count_view(COLD, at=TIMES[COLD])
    policy = site.directory / "deployments" / "policies.yaml"
    policy.write_text(policy.read_text().replace("retention: 3y", "retention: 20mo"))
    assert (site.run("merge").code, site.conflict_count()) == (3, 1)

    site.move("posts", "merge", "expire", at=days_ago(-90))

    assert (site.conflict_count(), site.count("posts", f"\"at\" < '{days_ago(300)}'")) == (0, 0)


@pytest.mark.slow
def test_an_undo_does_not_put_the_kept_version_in_the_trash(site):
    site.fill().tier()
    site.both("insert_many", [{"_id": first + 5, "at": TIMES[first], "views": 100} for first in (COLD, WARM)])
    site.move("posts", "merge")
    for first in (COLD, WARM):
        site.count_view(first + 5)
        unit = f"posts/{TIMES[first]:%Y-%m}-01"
        undo = site.tiering("undo", unit)
        assert (undo.code, REMEDY in undo.err, site.conflict_count()) == (1, True, 1)
        site.ok("conflicts", "posts", "--combine", "--add", "views")
        assert "tiering help untier" in site.tiering("undo", unit).err
    site.require_twin_after_untier()


@pytest.mark.slow
def test_a_stopped_untier_does_not_double_the_other_counters(site):
    site.fill().tier()
    site.count_view(WARM)
    assert REMEDY in site.tiering("untier", "posts").err
    site.count_view(WARM + 1)
    site.ok("conflicts", "posts", "--combine", "--add", "views")
    site.require_twin_after_untier()


@pytest.mark.slow
def test_a_kept_version_returns_from_the_trash_if_its_object_is_lost(site):
    site.fill().move("posts", "hot-to-warm")
    with undone.in_postgres(site), undone.in_lake(site):
        site.move("posts", "warm-to-cold")
    site.count_view(COLD)
    site.ok("reconcile")
    site.ok("conflicts", "posts", "--combine", "--add", "views")
    site.require_twin_after_untier()


@pytest.mark.slow
def test_a_field_that_an_adopted_source_drops_is_no_conflict(site):
    site.fill().tier()
    site.database.twin.update_many({}, {"$unset": {"title": 1}})
    with site.entered(), open_current_stores() as stores:
        dataset = lifecycle.require_dataset(stores, "posts")
        existing = adopted.read_digests(stores, dataset)
        assert adopted.write_documents(stores, dataset, site.database.twin.find(), existing, adopted.NOT_SAME) == 9
    site.move("posts", "merge")
    site.count_view(WARM)
    assert site.ok("conflicts", "posts", "--combine", "--add", "views", "--json").json["resolved"] == 1
    site.require_twin_after_untier()


@pytest.mark.slow
def test_equal_ids_of_two_number_types_are_one_document(site):
    site.fill("late: replace", spell=float).tier()
    for first in (COLD, WARM):
        changes = (Int64(first), TIMES[first]), (Decimal128(f"{first + 1}.00"), days_ago(400)), (first + 2, NOW)
        for key, at in changes:
            document = {"_id": key, "at": at, "author": "new", "title": "new", "views": 1}
            site.both("replace_one", {"_id": key}, document, upsert=True)
    site.both("insert_many", [{"_id": key, "at": NOW} for key in range(100, 120)])  # so that `_id`s are looked up
    assert site.count("posts", f"\"at\" < '{days_ago(500)}'") == 1
    twins = site.database.twin.count_documents({})
    for transitions in ((), ("hot-to-warm", "warm-to-cold"), ("merge",)):
        site.move("posts", *transitions)
        assert (site.count("posts"), len(site.client("read"))) == (twins, twins)
    site.require_twin_after_untier()


@pytest.mark.slow
def test_a_default_collation_applies_in_every_tier_or_is_refused(site):
    site.fill(collation=IGNORE_CASE).tier()
    where = {"author": "anna"}
    assert site.client("read", where=where) == list(site.database.twin.find(where).sort("_id"))
    assert "default collation" in site.tiering("query", "SELECT count(*) FROM posts WHERE author = 'anna'").err
    assert "default collation" in site.tiering("delete", "posts", "--where", "author = 'anna'").err
    for collation, count in (("NOCASE", 6), ("C", 3)):
        condition = f"author COLLATE {collation} = 'anna'"
        assert site.ok("delete", "posts", "--where", condition, "--dry-run", "--json").json["row_count"] == count
    assert site.client("delete", where=where).row_count == site.database.twin.delete_many(where).deleted_count == 6
    site.both("insert_one", {"_id": "Text", "at": TIMES[WARM]})
    merge = site.run("merge")
    assert (merge.code, "default collation" in merge.out + merge.err) == (3, True)
    site.ok("release", "posts", "--force", "--reason", "one spelling")
    site.move("posts", "merge")
    site.require_twin_after_untier()
