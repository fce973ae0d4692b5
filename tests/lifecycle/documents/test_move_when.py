"""Old documents that do not match `move_when` wait in their collection, and every answer stays that of a plain twin."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.setups.installation import NOW, Installation
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep

pytestmark = pytest.mark.slow

POLICY = """
support: {{{ages}, retention: {retention}}}
sweep: {{undo_window: 1d, grace: 1d}}
datasets:
  tickets:
    {{class: support, collection: tickets, time_column: at, key: [_id], unit: 1mo, fields: {{status: text}},
     move_when: {condition}, late: {late}}}
"""
THROUGH_WARM = "hot_to_warm: 3mo, warm_to_cold: 6mo"
DIRECTLY = "warm_to_cold: 6mo"
JANUARY = datetime(2025, 1, 1, tzinfo=UTC)
FEBRUARY = datetime(2025, 2, 1, tzinfo=UTC)


class Tickets(Installation):
    """Ten tickets of January, of which 8 is open and 9 has no status, and two open ones of February."""

    ages = THROUGH_WARM
    late = "replace"

    def set_policy(self, condition="{status: {$in: [closed, done]}}", retention="10y"):
        (self.directory / "deployments").mkdir(exist_ok=True)
        text = POLICY.format(ages=self.ages, retention=retention, condition=condition, late=self.late)
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def fill(self, ages):
        self.ages = ages
        self.set_policy()
        for number in range(8):
            self.put(number, "closed")
        self.put(8, "open")
        self.put(9, None)
        for number, at in ((10, FEBRUARY), (11, FEBRUARY), (12, NOW)):
            self.put(number, "open", at)
        self.ok("install")
        return self

    def put(self, number, status, at=JANUARY):
        document = {"at": at + timedelta(seconds=number), "title": "a"} | ({"status": status} if status else {})
        with self.mongo() as database:
            for name in ("tickets", "twin"):
                database[name].replace_one({"_id": f"t{number}"}, document, upsert=True)

    def delete(self, *numbers, collections=("tickets", "twin")):
        with self.mongo() as database:
            for name in collections:
                database[name].delete_many({"_id": {"$in": [f"t{number}" for number in numbers]}})

    def hot_numbers(self):
        with self.mongo() as database:
            return sorted(int(key[1:]) for key in database.tickets.distinct("_id"))

    def run(self, *transitions):
        self.move("tickets", *transitions)
        rows = self.ok("query", "SELECT _id, status FROM tickets ORDER BY _id", "--json").json["rows"]
        with self.mongo() as database:
            expected = [(document["_id"], document.get("status")) for document in database.twin.find().sort("_id")]
        assert [(key.strip('"'), status) for key, status in rows] == expected

    def traces(self):
        return self.sql("SELECT count(*) FROM tiering.move"), self.lake_keys()


@pytest.fixture
def tickets(fresh_settings, tmp_path):
    return Tickets.configured(fresh_settings, tmp_path)


@pytest.mark.parametrize("ages", [THROUGH_WARM, DIRECTLY])
def test_documents_wait_cause_no_move_outlive_their_retention_and_follow_when_they_match(tickets, ages):
    tickets.fill(ages).run("hot-to-warm", "warm-to-cold")
    assert tickets.hot_numbers() == [8, 9, 10, 11, 12]
    assert "4 old rows wait" in tickets.ok("plan", "--at", NOW).err
    before = tickets.traces()
    tickets.run("hot-to-warm", "merge", "warm-to-cold")
    assert tickets.traces() == before

    tickets.put(8, "done")
    tickets.put(10, "closed", FEBRUARY)
    tickets.run("hot-to-warm", "merge", "warm-to-cold")
    assert tickets.hot_numbers() == [9, 11, 12]

    tickets.set_policy(retention="1y")
    tickets.delete(*range(9), 10, collections=["twin"])
    tickets.run("expire", "expire")
    assert "2 rows are past the retention" in tickets.tiering("doctor", "--json").out
    tickets.put(20, "closed")
    tickets.delete(20, collections=["twin"])
    tickets.run("expire")
    assert tickets.hot_numbers() == [9, 11, 12]


@pytest.mark.parametrize("moves", [["hot-to-warm"], ["hot-to-warm", "warm-to-cold"]], ids=["warm", "cold"])
def test_a_reopened_document_stays_deleted(tickets, moves):
    tickets.fill(THROUGH_WARM).run(*moves)
    tickets.put(1, "open")
    tickets.put(2, "open", FEBRUARY)
    tickets.run("hot-to-warm")
    before = tickets.traces()
    tickets.run("hot-to-warm")
    assert tickets.traces() == before
    tickets.delete(1, 2)
    tickets.run()

    for number in (0, 3, 4, 5, 6, 7):
        tickets.put(number, "open")
    tickets.run("hot-to-warm")
    assert not tickets.sql("TABLE tiering.unit")
    tickets.put(3, "closed")
    tickets.delete(4)
    tickets.run(*moves)
    assert not tickets.sweep_at_once().code
    tickets.ok("fsck", "--deep", "--at", NOW)
    tickets.run()


@pytest.mark.parametrize("is_reopened", [True, False])
def test_reconcile_reports_a_deleted_document_that_returns_with_an_old_copy(tickets, is_reopened):
    tickets.fill(DIRECTLY).run("warm-to-cold")
    delete = ("delete", "tickets", "--where", 'second("at") = 1', "--yes", "--at", NOW)
    if is_reopened:
        tickets.put(1, "open")
        tickets.run("warm-to-cold")
    else:
        tickets.ok(*delete)
    tickets.delete(1)
    for key in tickets.lake_keys():
        tickets.destroy_object(key)

    result = tickets.tiering("reconcile", "--at", NOW, "--json")
    assert result.code == 3
    assert ("delete them again" if is_reopened else "run the delete again") in result.out
    tickets.ok(*delete)
    tickets.run()


def test_a_partial_upsert_neither_removes_the_moved_version_nor_stops_other_documents(tickets):
    tickets.late = "accept"
    tickets.fill(THROUGH_WARM).run("hot-to-warm")
    with tickets.mongo() as database:
        database.tickets.update_one({"_id": "t1"}, {"$set": {"status": "open", "at": JANUARY}}, upsert=True)
    tickets.put(8, "closed")
    tickets.move("tickets", "merge")
    assert tickets.hot_numbers() == [1, 9, 10, 11, 12]
    tickets.delete(1, collections=["tickets"])
    tickets.run()


@pytest.mark.parametrize("ages", [THROUGH_WARM, DIRECTLY])
@pytest.mark.parametrize("step_count", [1, 4], ids=["before the copy", "before the commit"])
def test_a_move_whose_documents_all_stop_matching_is_cancelled(tickets, ages, step_count):
    tickets.fill(ages)
    with tickets.entered(), open_current_stores() as stores:
        move_ids = lifecycle.begin_moves(stores, lifecycle.plan_dataset(stores, stores.policies.datasets[0], NOW))
        lifecycle.run_moves(stores, move_ids, NOW, "test", list(MoveStep)[:step_count])
    for number in range(8):
        tickets.put(number, "open")
    tickets.run("hot-to-warm", "warm-to-cold")
    assert not tickets.sql("TABLE tiering.unit")
    tickets.put(1, "closed")
    tickets.delete(2)
    tickets.run("hot-to-warm", "warm-to-cold")
    assert tickets.hot_numbers() == [0, *range(3, 13)]


def test_a_filter_has_extended_json_and_an_invalid_one_is_refused(tickets):
    tickets.fill(THROUGH_WARM)
    for condition in ("{status: {$like: closed}}", "{_id: {$oid: nothing}}"):
        tickets.set_policy(condition)
        result = tickets.tiering("run", "hot-to-warm", "--at", NOW)
        assert (result.code, "`move_when` is not a valid filter" in result.err) == (1, True), result.err
    tickets.set_policy("{at: {$lt: 2025-01-01T00:00:03Z}, _id: {$regex: '^t', $ne: t1}}")
    tickets.run("hot-to-warm")
    assert tickets.hot_numbers() == [1, *range(3, 13)]
