"""`tiering update` in ordinary use: undos that skip rows, literals that read the clock, `--max-rows` and triggers."""

from contextlib import closing

import pytest

from tests.corrections.notes import DOCUMENTS, HOT, TODAY, WARM, time_of
from tests.corrections.orders import HALVE, Orders, list_commands, list_options, saved_orders
from tests.lifecycle.saved_stores import SavedStores
from tests.support.growth import calls
from tests.support.setups.few_datasets import without_mongo

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def orders(saved_stores, tmp_path):
    with saved_orders(saved_stores, tmp_path) as site:
        yield site


def skipped_ids(undone):
    return sorted(int(key["id"]) for unit in undone.json["units"] for key in unit["skipped_keys"])


def test_the_hints_after_a_crash_and_a_migration_change_no_row_twice(orders):
    orders.interrupt_update()
    orders.both("UPDATE {} SET status = 'paid' WHERE id = 5")
    orders.both("ALTER TABLE {} ADD note text")

    [undo] = list_commands(orders.refused("update", "orders", *HALVE))
    undone = orders.tiering(*undo)
    repeated = orders.tiering("update", "orders", *HALVE)
    for options in list_options(repeated.err):
        orders.ok("update", "orders", *HALVE, *options, "--max-rows", 5)

    orders.sql("UPDATE plain SET total = total / 2")
    orders.compare()
    assert undone.code == 1
    assert "id = 5, ts = " in undone.out
    assert "already made the same change" in orders.refused("update", "orders", *HALVE, "--skipped-rows", "leave")


def test_another_update_changes_a_skipped_row_only_on_request(orders):
    number = orders.ok("update", "orders", *HALVE, "--json").json["number"]
    orders.sql("UPDATE plain SET total = total / 2 WHERE id IN (3, 5)")
    orders.sql(f"INSERT INTO orders VALUES (3, '{time_of(WARM)}', 'anna', 50, 'new', NULL, '{TODAY}')")
    orders.both("UPDATE {} SET status = 'paid' WHERE id IN (3, 5)")
    orders.move("orders", "merge", at=TODAY)

    undone = orders.tiering("undo", "orders", "--since", "2000-01-01T00:00Z", "--update", number, "--json")

    assert (undone.code, skipped_ids(undone)) == (1, [3, 5])
    orders.compare("id, round(total), status")
    orders.both("UPDATE {} SET total = 70 WHERE id = 6")  # it was restored, so a later write does not make it skipped
    assert skipped_ids(orders.tiering("undo", "--update", number, "--json")) == [3, 5]
    add_one = "update", "orders", "--set", "total = total + 1", "--where", "true"
    assert "had to skip 2 selected rows" in orders.refused(*add_one)
    orders.ok("update", "orders", "--set", "due = '2024-05-01'", "--where", "id = 1")
    orders.ok(*add_one, "--skipped-rows", "change")
    orders.sql("UPDATE plain SET total = total + 1")
    orders.compare("id, round(total), status")


def test_an_undo_is_complete_once_the_skipped_rows_have_their_old_values(orders):
    number = orders.ok("update", "orders", *HALVE, "--json").json["number"]
    orders.both("UPDATE {} SET status = 'paid' WHERE id = 5")
    assert orders.tiering("undo", "--update", number).code == 1

    orders.ok("update", "orders", "--set", "total = 100", "--where", "id = 5", "--skipped-rows", "change")
    orders.ok("undo", "--update", number)

    orders.ok("update", "orders", *HALVE)
    orders.sql("UPDATE plain SET total = total / 2")
    orders.compare()


def test_an_update_is_not_repeated_after_the_sweep_has_taken_the_skipped_keys(orders):
    number = orders.ok("update", "orders", *HALVE, "--json").json["number"]
    orders.both("UPDATE {} SET status = 'paid' WHERE id = 5")
    orders.tiering("undo", "--update", number)
    orders.sweep_at_once()

    refusal = orders.refused("update", "orders", *HALVE, "--skipped-rows", "leave")
    [undo] = list_commands(refusal)
    orders.refused(*undo)
    assert "select only the rows that lack the change" in refusal
    orders.ok("update", "orders", "--set", "total = total / 2", "--where", "id <> 5")

    orders.sql("UPDATE plain SET total = total / 2")
    orders.compare()


CLOCK_ASSIGNMENTS = [
    "updated_at = 'now'",
    "updated_at = ' NOW '",
    "due = 'today'",
    "updated_at = $$now$$::timestamptz",
    "updated_at = $tag$tomorrow$tag$",
    r"updated_at = E'n\x6fw'",
    r"updated_at = U&'n\006fw'",
    "updated_at = U&'n!006fw' UESCAPE '!'",
    "updated_at = 'no' -- it's continued\n 'w'",
    "updated_at = /* it's /* nested */ ' */ 'now'",
    "updated_at = '16:00 yesterday'::timestamptz",
    "updated_at = timestamptz 'today 16:00'",
    "updated_at = timestamptz('now')",
    "updated_at = lower('[now,)'::tstzrange)",
    "due = ('{2024-01-01,today}'::date[])[2]",
    r"due = ('{to\day}'::date[])[1]",
    "due = (ARRAY['today']::text[]::date[])[1]",
    "due = coalesce(due, 'today')",
    "due = coalesce(nullif(status, status), 'today')::date",
    "updated_at = ('no' || 'w')::timestamptz",
    "due = (SELECT word::date FROM (VALUES ('today')) words (word))",
    "due = date_in('today')",
    "status = 'now'::time::text",
    "status = CASE WHEN status = 'today' AND ts < 'today' THEN 'old' END",
]
WORD_ASSIGNMENTS = [
    "status = 'now'",
    "status = $$due today$$ -- not 'now'::date",
    "status = ('{now}'::text[])[1] || 'today'::public.urgency",
    "due = CASE WHEN status = 'today' THEN NULL ELSE ('2024-01-0' || id)::date END",
    "updated_at = 'epoch'",
]


def test_every_spelling_of_the_clock_is_refused_and_the_same_words_are_accepted_as_text(orders):
    orders.sql("CREATE TYPE public.urgency AS ENUM ('today')")

    accepted = []
    for assignment in CLOCK_ASSIGNMENTS:
        ran = orders.tiering("update", "orders", "--set", assignment, "--where", "true", "--dry-run")
        if "may have another value in each of them" not in ran.err:
            accepted.append((assignment, ran.err))

    assert accepted == []
    assert "the current time" in orders.refused("update", "orders", *HALVE[:3], "ts <@ '(,now]'::tstzrange")
    for assignment in WORD_ASSIGNMENTS:
        orders.ok("update", "orders", "--set", assignment, "--where", "id = 5 AND status <> 'tomorrow'")
        orders.sql(f"UPDATE plain SET {assignment}\n WHERE id = 5")
        orders.compare()


@pytest.mark.parametrize("words", [("delete", "orders"), ("update", "orders", "--set", "total = 0")])
def test_max_rows_stops_the_search_in_any_tier(orders, words):
    """A function in the condition counts the rows that PostgreSQL evaluates, by failing at the 100th."""
    orders.sql("""CREATE FUNCTION public.is_early(id int) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$
        DECLARE seen int := coalesce(nullif(current_setting('test.seen', true), ''), '0')::int + 1;
        BEGIN
            PERFORM set_config('test.seen', seen::text, true);
            ASSERT seen < 100, 'the search has not stopped';
            RETURN true;
        END $$""")
    for age in (WARM, HOT):
        first = 1000 * (age + 1)
        orders.both(f"INSERT INTO {{}} SELECT n, '{time_of(age)}' FROM generate_series({first}, {first + 500}) n")
    orders.move("orders", "merge", at=TODAY)
    limit = "--max-rows", 10

    assert "more than the maximum of 10" in orders.refused(
        *words, "--where", f"ts < '{TODAY:%F}' AND is_early(id)", *limit
    )
    assert "more than the maximum of 10" in orders.refused(*words, "--where", "is_early(id)", *limit)
    # Too many hot rows are noticed before any row is copied.
    assert calls(lambda: orders.refused(*words, "--where", "true", *limit), "load_rows") == 0
    assert orders.tiering(*words, "--where", "id < 7", "--max-rows", 5).code == 1
    orders.compare()
    assert orders.ok(*words, "--where", "id < 7", "--max-rows", 6, "--json").json["row_count"] == 6


def test_max_rows_counts_only_what_is_left_of_an_interrupted_update(orders):
    orders.interrupt_update()

    assert "more than the maximum of 1 row" in orders.refused("update", "orders", *HALVE, "--max-rows", 1)
    orders.ok("update", "orders", *HALVE, "--max-rows", 2)

    orders.sql("UPDATE plain SET total = total / 2")
    orders.compare()


@pytest.mark.parametrize("dataset", [DOCUMENTS])
def test_max_rows_keeps_the_keys_of_documents_out_of_memory(site):
    site.write(DOCUMENTS, [HOT], [f"person {number}" for number in range(50)])
    words = "delete", DOCUMENTS, "--where", "true", "--json", "--max-rows"
    results = []

    assert calls(lambda: results.append(site.tiering(*words, 3)), "parse_id") == 0

    assert (results[0].code, results[0].json["row_count"], results[0].json["dry_run"]) == (1, 4, True)
    site.check(DOCUMENTS)
    assert site.ok(*words, 50).json["row_count"] == 50


TOUCH = """CREATE FUNCTION public.touch() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN NEW.updated_at = now(); RETURN NEW; END'"""
TRIGGER = "CREATE TRIGGER touch BEFORE UPDATE ON {} FOR EACH ROW EXECUTE FUNCTION public.touch()"
MOVING_CLAUSE = "WHEN (current_setting('tiering.moving', true) IS DISTINCT FROM 'on') EXECUTE"
WAS_TOUCHED = f"id, total, updated_at > '{TODAY}'"


@pytest.mark.parametrize(
    ("is_partitioned", "databases", "trigger"),
    [(True, 2, TRIGGER), (False, 1, TRIGGER.replace("EXECUTE", MOVING_CLAUSE))],
    ids=["partitions", "clause"],
)
def test_a_trigger_that_sets_the_time_fires_or_not_and_the_update_is_undone(
    request, tmp_path, is_partitioned, databases, trigger
):
    settings = request.getfixturevalue("fresh_settings" if databases == 1 else "fresh_two_database_settings")
    orders = Orders.at(without_mongo(settings), tmp_path, is_partitioned=is_partitioned)
    orders.fill(TOUCH)
    orders.both(trigger)
    orders.move_all()
    fire, suppress = list_options(orders.refused("update", "orders", *HALVE))

    fired = orders.ok("update", "orders", *HALVE, *fire, "--json").json
    halved_rows = orders.rows("orders", WAS_TOUCHED)
    assert len({at for (at,) in orders.rows("orders", "updated_at")}) == 1
    orders.ok("undo", "--update", fired["number"])
    orders.compare()

    suppressed = orders.ok("update", "orders", *HALVE, *suppress, "--json").json
    assert orders.rows("orders", "total, updated_at") == orders.rows("public.plain", "total / 2, updated_at")
    orders.ok("undo", "--update", suppressed["number"])
    orders.compare()

    orders.sql("UPDATE plain SET total = total / 2")
    assert halved_rows == orders.rows("public.plain", WAS_TOUCHED)
    assert orders.sql(f"UPDATE {orders.table} SET total = 1 RETURNING updated_at > '{TODAY}'") == [(True,), (True,)]


def test_other_triggers_and_rules_can_only_be_suppressed(orders):
    orders.sql("""CREATE TABLE public.changes (id int);
        CREATE FUNCTION public.record() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO public.changes VALUES (NEW.id); RETURN NEW; END';
        CREATE TRIGGER "record it" AFTER UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION public.record();
        ALTER TABLE orders ENABLE ALWAYS TRIGGER "record it" """)

    [suppress] = list_options(orders.refused("update", "orders", *HALVE, "--fire", "all"))
    assert orders.tiering("update", "orders", *HALVE, *suppress, "--fire", "record it").code == 2
    orders.sql("CREATE RULE told AS ON UPDATE TO orders DO ALSO INSERT INTO public.changes VALUES (0)")
    assert "the rule told" in orders.refused("update", "orders", *HALVE, *suppress)
    orders.ok("update", "orders", *HALVE, "--suppress", "all")

    orders.sql("UPDATE plain SET total = total / 2")
    orders.compare()
    assert orders.sql("TABLE public.changes") == []
    assert orders.sql("SELECT tgenabled FROM pg_trigger WHERE tgname = 'record it'") == [("A",)]


def test_an_update_is_undone_after_a_trigger_was_added(orders):
    number = orders.interrupt_update()
    orders.sql(TOUCH)
    orders.both(TRIGGER)
    assert "another choice of --fire" in orders.refused("update", "orders", *HALVE, "--fire", "touch")

    [undo] = list_commands(orders.refused("undo", "--update", number))
    orders.ok(*undo)

    orders.compare()
