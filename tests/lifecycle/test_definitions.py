"""Edits of a dataset's definition, before and after its rows have moved. The oracle is a twin that is never tiered."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation, days_ago
from tests.support.setups.shop import FAMILY, OrdersInstallation
from tiering import errors
from tiering.access import open_sync_access
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.model import Transition

slow = pytest.mark.slow
TO_COLD = ("hot-to-warm", "warm-to-cold")
EVENTS = "events: {class: shop, table: Shop.events, time_column: at, key: [id]"
JANUARY = datetime(2025, 1, 1, tzinfo=UTC), datetime(2025, 2, 1, tzinfo=UTC)


def events(old, new):
    return EVENTS, EVENTS.replace(old, new)


def open_shop(settings, directory):
    shop = OrdersInstallation.open(without_mongo(settings), directory)
    shop.both("ALTER TABLE events ADD seen timestamptz; UPDATE events SET seen = at + interval '40 d'")
    shop.both("UPDATE orders SET created_at = '2026-06-15' WHERE created_at >= '2025-02-01'")  # one unit is enough
    shop.own("CREATE TABLE copy (LIKE events INCLUDING ALL)")
    return shop


@pytest.fixture
def shop(saved_stores, tmp_path):
    """The events of January are cold."""
    saved_stores.reset(lambda: open_shop(saved_stores.settings, tmp_path).move("events", *TO_COLD))
    return OrdersInstallation.configured(saved_stores.settings, tmp_path)


def read_with_client(site, dataset, begin, end):
    with site.entered(), open_sync_access() as access:
        return access.read(dataset, begin, end, budget=120)


def assert_refused(site, recorded, *commands):
    for command in commands:
        ran = site.tiering(*command)
        assert (ran.code != 0, recorded in " ".join(ran.err.split())) == (True, True), (command, ran)


def readers_and_writers(dataset):
    return (
        ("query", f"SELECT count(*) FROM {dataset}"),
        ("untier", dataset),
        ("delete", dataset, "--where", "true", "--reason", "test", "--yes"),
        ("run", "hot-to-warm", "--dataset", dataset, "--at", NOW),
        ("install",),
    )


def findings(site):
    return {(finding["code"], finding["subject"]) for finding in site.tiering("fsck", "--json").json["findings"]}


def forget_definitions(site):
    """Make the ledger what an earlier release leaves, once it has been migrated."""
    site.sql("DELETE FROM tiering.dataset_definition", database="warm")


EDITS = {
    "`time_column: at`": events("time_column: at", "time_column: seen"),
    "`key: [id]`": events("[id]", "[n]"),
    "`table: Shop.events`": events("Shop.events", "Shop.copy"),
}


@slow
def test_an_edit_that_would_change_answers_is_refused_with_the_recorded_value(shop):
    for recorded, edit in EDITS.items():
        shop.set_policy(edit)
        assert_refused(shop, recorded, *readers_and_writers("events"))
    shop.set_policy()
    shop.assert_same_answer("events")


@slow
def test_the_client_a_load_and_the_checks_notice_an_edit_without_an_installation(fresh_settings, tmp_path):
    shop = open_shop(fresh_settings, tmp_path)
    shop.move("events", "hot-to-warm")
    (shop.directory / "rows.csv").write_text("id,n,at,seen\n5,5,2025-01-01T00:50Z,2025-02-10T00:50Z\n")
    for recorded, edit in EDITS.items():
        shop.set_policy(edit)
        assert_refused(shop, recorded, ("load", "rows.csv", "--dataset", "events"), ("sweep",))
        with pytest.raises(errors.PolicyError, match=r"has already moved .* with"):
            read_with_client(shop, "events", *JANUARY)
        assert findings(shop) == {("edited_definition", "events")}
        assert recorded in shop.tiering("doctor", "--json").out
    shop.set_policy()
    assert len(read_with_client(shop, "events", *JANUARY)) == 2000


@slow
def test_an_edit_stops_a_move_that_was_planned_before_it(fresh_settings, tmp_path):
    shop = open_shop(fresh_settings, tmp_path)
    shop.ok("install")
    with shop.entered(), open_current_stores() as stores:
        plan = lifecycle.plan_dataset(stores, stores.policies.dataset("events"), NOW, [Transition.HOT_TO_WARM])
        move_ids = lifecycle.begin_moves(stores, plan)
    shop.set_policy(EDITS["`time_column: at`"])
    with shop.entered(), open_current_stores() as stores, pytest.raises(errors.PolicyError, match="time_column: at"):
        lifecycle.run_moves(stores, move_ids, NOW, "test")
    assert shop.count("events") == 2001


@slow
def test_the_zone_the_parent_and_an_inherited_subject_are_pinned(shop):
    shop.move("orders", *TO_COLD)
    erase = ("erase", "--user", "buyer-number-3", "--reason", "test")
    shop.set_policy(("time_zone: UTC", "time_zone: Asia/Shanghai"))
    assert_refused(shop, "`time_zone: UTC`", ("query", "SELECT count(*) FROM notes"), ("untier", "orders"), erase)
    shop.set_policy(("notes: {parent: items", "notes: {parent: orders"))
    assert_refused(shop, "`parent: items`", ("query", "SELECT count(*) FROM notes"), ("install",), erase)
    shop.set_policy(("subject: buyer", "subject: number"))
    assert_refused(shop, "`subject: buyer`", ("install",), erase)
    shop.set_policy()
    shop.assert_same_answer(*FAMILY)


@slow
@pytest.mark.parametrize("is_pinned", [True, False])
def test_a_renamed_dataset_is_refused_until_its_rows_are_back(shop, is_pinned):
    if not is_pinned:
        forget_definitions(shop)
    renamed = events("events: ", "views: ")
    shop.set_policy(renamed)
    assert_refused(shop, "name back to events", *readers_and_writers("views"))
    with pytest.raises(errors.PolicyError, match="as the dataset events"):
        read_with_client(shop, "views", *JANUARY)
    assert ("unknown_dataset", "events") in findings(shop)
    shop.set_policy()
    shop.ok("untier", "events")
    assert shop.sweep_at_once().code == 0
    shop.set_policy(renamed)
    shop.move("views", *TO_COLD)
    assert (shop.count("events"), shop.query("SELECT count(*) FROM views")) == (1, [(2001,)])


@slow
def test_units_that_the_policy_does_not_tier_are_reported(shop):
    for edit in ((f"  {EVENTS}, unit: 1mo}}\n", ""), events("class:", "state: declared, class:")):
        shop.set_policy(edit)
        assert findings(shop) == {("unknown_dataset", "events")}
        assert "moved 1 time range with 2,000 rows of this dataset" in shop.tiering("doctor", "--json").out
    with pytest.raises(errors.PolicyError, match="`state: moves`"):
        read_with_client(shop, "events", *JANUARY)


@slow
@pytest.mark.parametrize(
    ("servers", "has_returned"), [("fresh_settings", False), ("fresh_two_database_settings", True)]
)
def test_an_edit_works_while_no_row_is_away(request, tmp_path, servers, has_returned):
    shop = open_shop(request.getfixturevalue(servers), tmp_path)
    if has_returned:
        shop.move("events", *TO_COLD)
        shop.ok("untier", "events")
        shop.ok("untier", "events", "--resume-tiering")
    shop.both("ALTER TABLE events DROP CONSTRAINT events_pkey, ADD PRIMARY KEY (n); UPDATE events SET id = id / 2")
    shop.both("UPDATE events SET seen = at + interval '25 d'")
    shop.set_policy(events("time_column: at, key: [id]", "time_column: seen, key: [n]"))
    shop.move("events", *TO_COLD)
    assert shop.count("events") == 1
    for select in ("SELECT sum(n)::int FROM events WHERE seen >= '2025-02-01'", "SELECT count(*) FROM events"):
        assert shop.query(select) == shop.twin(f"SET TimeZone = UTC; {select}")
    assert shop.sweep_at_once().code == 0
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.set_policy()
    assert_refused(shop, "`time_column: seen` and `key: [n]`", ("install",))


@slow
def test_another_table_works_while_no_row_is_away_and_a_mistake_touches_nothing(fresh_settings, tmp_path):
    shop = open_shop(fresh_settings, tmp_path)
    shop.set_policy(events("time_column: at", "time_column: nowhere"))
    assert_refused(shop, "columns that the table lacks", ("install",))
    assert shop.sql("SELECT count(*) FROM live.events") == [(2001,)]
    shop.both("ALTER TABLE events RENAME TO old; CREATE TABLE events AS SELECT id, at, n::text FROM old")
    shop.own("ALTER TABLE events RENAME TO other; ALTER TABLE other ADD PRIMARY KEY (id)")
    shop.set_policy(events("Shop.events", "Shop.other"))
    shop.move("events", *TO_COLD)
    assert shop.count("other") == 1
    shop.assert_same_answer("events")


@slow
@pytest.mark.parametrize(
    ("servers", "moves", "is_pinned"),
    [("fresh_two_database_settings", ("hot-to-warm",), True), ("fresh_settings", TO_COLD, False)],
)
def test_a_rename_in_the_database_that_the_policy_follows_changes_no_answer(
    request, tmp_path, servers, moves, is_pinned
):
    shop = open_shop(request.getfixturevalue(servers), tmp_path)
    shop.move("events", *moves)
    if not is_pinned:
        forget_definitions(shop)
    shop.both("ALTER TABLE events RENAME at TO began; ALTER TABLE events RENAME n TO at")
    shop.own("ALTER TABLE events RENAME id TO number; ALTER TABLE events RENAME TO happenings")
    shop.set_policy(
        events("Shop.events, time_column: at, key: [id]", "Shop.happenings, time_column: began, key: [number]")
    )
    select = "SELECT count(*), sum(e.at)::int FROM events e WHERE began >= '2025-01-10'"
    for _ in ("before the next run", "after it"):
        assert shop.query(select) == shop.twin(f"SET TimeZone = UTC; {select}")
        assert len(read_with_client(shop, "events", *JANUARY)) == 2000
        shop.move("events", *TO_COLD)
    shop.ok("fsck", "--deep", "--at", NOW)
    shop.ok("untier", "events")
    assert shop.own("TABLE happenings ORDER BY 1") == shop.twin("TABLE events ORDER BY 1")


@slow
def test_another_column_under_the_time_columns_name_is_refused(shop):
    shop.both("ALTER TABLE events RENAME at TO began; ALTER TABLE events RENAME seen TO at")
    assert_refused(shop, "`time_column: began`", *readers_and_writers("events"))
    shop.set_policy(events("time_column: at", "time_column: began"))
    shop.assert_same_answer("events")


@slow
def test_a_ledger_without_definitions_gets_them_from_the_evidence(fresh_two_database_settings, tmp_path):
    shop = open_shop(fresh_two_database_settings, tmp_path)
    shop.move("events", *TO_COLD)
    shop.move("orders", *TO_COLD)
    forget_definitions(shop)
    for recorded, edit in EDITS.items():
        shop.set_policy(edit)
        assert_refused(shop, recorded, ("query", "SELECT count(*) FROM events"), ("install",))
    shop.set_policy()
    shop.assert_same_answer("events", *FAMILY)
    shop.ok("install")
    assert shop.sql("SELECT count(*) FROM tiering.dataset_definition", database="warm") == [(4,)]


@slow
def test_a_read_only_session_checks_a_ledger_that_it_cannot_migrate(shop):
    shop.sql("DROP TABLE tiering.dataset_definition; UPDATE tiering.schema_version SET version_num = '4'")
    [(database,)] = shop.sql("SELECT current_database()")
    shop.sql(f"ALTER DATABASE {database} SET default_transaction_read_only = on")
    assert "--engine duckdb" in shop.tiering("query", "SELECT count(*) FROM events").err
    count = ("query", "SELECT count(*) FROM events", "--engine", "duckdb")
    assert [tuple(row) for row in shop.ok(*count, "--json").json["rows"]] == shop.twin(count[1])
    assert len(read_with_client(shop, "events", *JANUARY)) == 2000
    shop.set_policy(EDITS["`time_column: at`"])
    assert_refused(shop, "`time_column: at`", count)
    with pytest.raises(errors.PolicyError, match=r"has already moved .* with"):
        read_with_client(shop, "events", *JANUARY)
    assert shop.sql("SELECT to_regclass('tiering.dataset_definition')") == [(None,)]


COLLECTION = """
web: {hot_to_warm: 3mo, warm_to_cold: 1y, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  views: {class: web, collection: pageViews, time_column: at, key: [_id], unit: 1mo, fields: {a: long, b: long}}
"""


class EditableInstallation(Installation):
    def set_policy(self, *replacements):
        text = COLLECTION
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)


@pytest.fixture
def site(fresh_settings, tmp_path):
    """100 documents are cold, 100 warm, and 100 hot."""
    site = EditableInstallation.on(fresh_settings, tmp_path)
    times = [days_ago(days) + timedelta(seconds=n) for days in (600, 200, 1) for n in range(100)]
    with site.mongo() as database:
        database.pageViews.insert_many(
            {"_id": n, "a": 1, "b": 2, "at": at, "seen": at + timedelta(days=40)} for n, at in enumerate(times)
        )
    site.move("views", *TO_COLD)
    return site


@slow
def test_the_definition_of_a_collection_is_pinned(site):
    edits = {
        "`time_column: at`": ("time_column: at", "time_column: seen"),
        "`collection: pageViews`": ("pageViews", "others"),
        "`fields: {a: long, b: long}`": ("a: long, b: long", "b: long"),
    }
    for recorded, edit in edits.items():
        site.set_policy(edit)
        assert_refused(site, recorded, *readers_and_writers("views"))
        with pytest.raises(errors.PolicyError, match=r"has already moved .* with"):
            read_with_client(site, "views", days_ago(700), NOW)
    site.set_policy(("views:", "visits:"))
    assert_refused(site, "name back to views", *readers_and_writers("visits"))
    site.set_policy(("a: long, b: long", "a: long"))
    site.ok("install")
    site.set_policy(("b: long", "c: long"))
    assert_refused(site, "`fields: {a: long, b: long}`", ("install",))
    forget_definitions(site)
    site.set_policy(edits["`time_column: at`"])
    assert_refused(site, "`time_column: at`", ("install",))


@slow
def test_a_field_that_is_declared_later_has_its_values_in_older_lake_files(fresh_settings, tmp_path):
    site = EditableInstallation.on(fresh_settings, tmp_path)

    def add_and_move(fields, ages):
        site.set_policy(("1mo, fields: {a: long, b: long}", f"1d, late: replace, fields: {fields}"))
        with site.mongo() as database:
            database.pageViews.insert_many({"_id": key, "at": days_ago(age), "c": 5} for key, age in ages.items())
        site.move("views", *TO_COLD)

    def counts():
        return site.ok("query", "SELECT count(*), count(c) FROM views", "--json").json["rows"]

    add_and_move("{a: long}", {"hot": 1, "cold": 600, "rewritten": 600})
    add_and_move("{a: long, c: long}", {"rewritten": 601})

    assert counts() == [[3, 3]]
    site.ok("compact", "--dataset", "views")
    assert site.sql("SELECT count(*) > 0 FROM tiering.joined") == [(True,)]
    assert counts() == [[3, 3]]
    site.ok("delete", "views", "--where", "c IS NULL", "--reason", "a test", "--yes")
    assert counts() == [[3, 3]]


@slow
def test_a_collection_can_be_renamed_and_gets_another_time_field_once_it_is_back(site):
    with site.mongo() as database:
        database.pageViews.rename("visits")
    renames = ("pageViews", "visits"), ("b: long", "c: {path: b, type: long}")
    site.set_policy(*renames)
    assert site.count("views", "c = 2") == len(read_with_client(site, "views", days_ago(700), NOW)) == 300
    site.ok("install")
    site.ok("untier", "views")
    assert site.sweep_at_once().code == 0
    site.ok("untier", "views", "--resume-tiering")
    site.set_policy(*renames, ("time_column: at", "time_column: seen"))
    site.move("views", *TO_COLD)
    assert site.count("views", f"seen >= '{days_ago(561)}'") == 300
    site.ok("fsck", "--deep", "--at", NOW)
