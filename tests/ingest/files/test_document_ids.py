"""Loading a collection's own export changes no `_id`, and creates no duplicate."""

import json
from uuid import UUID

import pytest
from bson import Binary, Decimal128, Int64, ObjectId, encode, json_util

from tests.support.setups.installation import NOW, Installation, days_ago

pytestmark = pytest.mark.slow

POLICY = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 3y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  tickets: {class: web, collection: tickets, time_column: ts, unit: 1mo, key: [_id], fields: {title: text, items: json}}
"""
TIMES = (days_ago(600), days_ago(200), NOW)
IDS = [
    1, 2, 3, "3", 0, "", Int64(4), Int64(2**53 + 1), 5.0, 2.5, Decimal128("6.50"), "a" * 24, ObjectId("a" * 24),
    '{"$numberInt": "1"}', Binary.from_uuid(UUID(int=7)), Binary(b"twelve bytes"), NOW, {"shop": 1, "order": "x"},
]  # fmt: skip
MODES = {"canonical": json_util.CANONICAL_JSON_OPTIONS, "relaxed": json_util.RELAXED_JSON_OPTIONS}


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    site.ok("install")
    with site.mongo() as site.database:
        yield site


def make_tickets(ids):
    items = [{"qty": 2, "price": Decimal128("19.90"), "added": NOW}]
    return [{"_id": key, "ts": TIMES[n % 3], "title": f"t{n}", "items": items} for n, key in enumerate(ids)]


def store(site, tickets):
    site.database.tickets.insert_many(tickets)
    site.move("tickets", "hot-to-warm", "warm-to-cold")


def export(site, tickets, mode):
    lines = [json_util.dumps(ticket, json_options=MODES[mode], separators=(",", ":")) for ticket in tickets]
    (site.directory / "tickets.json").write_text("\n".join(lines) + "\n")
    return "tickets.json"


def load(site, name, *options):
    """Return the numbers of inserted, unchanged and replaced rows."""
    counts = site.ok("load", name, "--dataset", "tickets", "--json", *options).json
    return counts["inserted"], counts["unchanged"], counts["replaced"]


def list_ids(site):
    return site.ok("query", "SELECT title, _id FROM tickets ORDER BY title", "--json").json["rows"]


@pytest.mark.parametrize("mode", MODES)
def test_an_export_leaves_its_collection_unchanged(site, mode):
    store(site, make_tickets(IDS))
    before = list_ids(site)
    assert load(site, export(site, make_tickets(IDS), mode)) == (0, len(IDS), 0)
    changed = [ticket | {"items": []} for ticket in make_tickets(IDS)]
    assert load(site, export(site, changed, mode), "--on-conflict", "replace") == (0, 0, len(IDS))
    assert list_ids(site) == before


def test_an_export_keeps_its_types_in_an_empty_collection(site):
    tickets = make_tickets(IDS)
    assert load(site, export(site, tickets, "canonical")) == (len(IDS), 0, 0)
    for ticket in tickets:
        stored = site.database.tickets.find_one({"title": ticket["title"]})
        assert encode({name: stored[name] for name in ticket}) == encode(ticket)
    assert load(site, "tickets.json") == (0, len(IDS), 0)


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_the_output_of_a_query_keeps_the_ids(site, suffix):
    ids = [key for key in IDS if key != ""]  # an empty cell has no value
    store(site, make_tickets(ids))
    before = list_ids(site)
    site.ok("query", "SELECT * FROM tickets", "--out", f"out.{suffix}")
    assert load(site, f"out.{suffix}", "--on-conflict", "replace")[0] == 0
    assert list_ids(site) == before
    assert site.count("tickets", "(items->0->>'qty') = '2'") == len(ids)


def test_text_ids_from_an_earlier_release_are_not_loaded_again(site):
    """Up to 0.8, the number 1 in a file became the `_id` "1"."""
    rows = [{"_id": number, "title": "a", "ts": NOW.isoformat()} for number in (1, 2)]
    (site.directory / "tickets.json").write_text(json.dumps(rows))
    site.database.tickets.insert_one({"_id": "1", "title": "a", "ts": NOW})
    assert load(site, "tickets.json") == (1, 1, 0)
    assert site.database.tickets.distinct("_id") == [2, "1"]


def test_a_file_without_types_finds_the_numeric_ids(site):
    site.database.tickets.insert_one({"_id": Int64(1), "title": "a", "ts": NOW})
    (site.directory / "tickets.csv").write_text(f"_id,title,ts\n1,a,{NOW.isoformat()}\n2,b,{NOW.isoformat()}\n")
    assert load(site, "tickets.csv") == (1, 1, 0)
    assert site.database.tickets.distinct("_id") == [1, "2"]
