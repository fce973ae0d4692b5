"""Work that stopped halfway is reported everywhere until its advice has been followed, and running work is not."""

import re
import subprocess
import sys
import threading
from contextlib import closing
from functools import partial

import psycopg2
import pytest

from tests.corrections.notes import COLD, DOCUMENTS, HOT, TABLE, TODAY, WARM, NotesInstallation, time_of, unit_of
from tests.corrections.orders import HALVE, ITEMS, ITEMS_ENTRY, Orders, list_commands, saved_orders
from tests.lifecycle.saved_stores import SavedStores
from tests.suites.hints.following import follow, refusal_of
from tests.support.failing_commands import at_audit_row, fail_at
from tests.support.growth import calls
from tests.support.monitor_login import LOGIN, read_page
from tests.support.setups.few_datasets import without_mongo
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import open_sync_access
from tiering.context import open_current_stores
from tiering.monitor.pages.site import MonitorSite
from tiering.monitor.pages.sources import PageSources
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.monitor.polling import Poller
from tiering.monitor.unfinished import collect_unfinished_work
from tiering.monitor.web import MonitorServer
from tiering.settings import load_settings
from tiering.stores.ledger.unfinished import read_open_work

pytestmark = pytest.mark.slow
UPDATE = "update", "orders", *HALVE
DELETE = "delete", "orders", "--where", "person = 'anna'"
UNTIER = "untier", "orders", "--from", "2024-01-01", "--to", "2024-03-15"
ERASE = "erase", "--user", "anna", "--reason", "a request"
AT_THE_WARM_UNIT = f"NEW.begin_at = '{time_of(WARM):%F} 00:00Z'"


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def orders(saved_stores, tmp_path):
    with saved_orders(saved_stores, tmp_path) as site:
        yield site


def fail(site, words, condition=AT_THE_WARM_UNIT):
    fail_at(site, words, condition)


def kill(site, words, condition=AT_THE_WARM_UNIT):
    """Kill a command halfway. Until then it is running, and must not be reported."""
    locks = "SELECT FROM pg_locks l JOIN pg_database d ON d.oid = database WHERE datname = current_database()"
    locks += " AND locktype = 'advisory'"
    with (
        at_audit_row(site, condition, "SET LOCAL lock_timeout = 0; PERFORM pg_advisory_xact_lock(42)"),
        closing(psycopg2.connect(site.setting("warm_pg_url"))) as blocker,
    ):
        blocker.cursor().execute("SELECT pg_advisory_lock(42)")
        with site.entered():
            process = subprocess.Popen([sys.executable, "-m", "tiering.cli", *words], stdin=subprocess.DEVNULL)
        try:
            wait_until(lambda: process.poll() is not None or site.sql(f"{locks} AND NOT granted", database="warm"))
            assert process.poll() is None
            running_alerts = list_alerts(site)
        finally:
            process.kill()
            process.wait()
    wait_until(lambda: not site.sql(locks, database="warm"))
    assert running_alerts == []


def list_alerts(site):
    with site.entered(), open_current_stores() as stores:
        values = collect_unfinished_work(stores).values
    return firing_keys(evaluate_rules(evaluate_rules({}, values, 0.0), values, 600.0))


def list_unfinished(site):
    datasets = site.ok("status", "--json").json["datasets"]
    return [work for dataset in datasets for work in dataset["unfinished"]]


def query_all(site, name="orders", engine="auto"):
    return site.tiering("query", f"SELECT * FROM {name}", "--engine", engine)


def refusal_of_query(site, name):
    return refusal_of(site, "query", f"SELECT count(*) FROM {name}")


def read_overview(site):
    with site.entered(), open_current_stores() as stores:
        pages = MonitorSite(
            Poller([]), PageSources(load_settings(), stores, is_reused=False), "http://127.0.0.1:1", 600
        )
        with MonitorServer("127.0.0.1:0", pages.poller, LOGIN, site=pages) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                return read_page(f"http://127.0.0.1:{server.server_port}")
            finally:
                server.shutdown()


def require_reported(orders, kind):
    """Return the advice, which every report must have."""
    [work] = list_unfinished(orders)
    assert work["kind"] == kind
    assert work["cause"] in read_overview(orders)
    doctor = orders.tiering("doctor", "--json").out
    queries = [query_all(orders), query_all(orders, engine="postgres")]
    assert {bool(ran.code) for ran in queries} == {kind != "untier"}
    for text in (orders.ok("status").err, doctor, *(ran.err for ran in queries)):
        assert text.count(work["cause"]) == 1
        assert work["remedy"] in text
    assert list_alerts(orders) == [("WorkUnfinished", "orders")]
    return work["remedy"]


def require_settled(orders):
    assert list_unfinished(orders) == []
    assert list_alerts(orders) == []
    assert "finish" not in query_all(orders).err
    orders.compare()


def test_a_killed_update_is_reported_until_it_is_run_again(orders):
    kill(orders, UPDATE)

    assert "run the update again" in require_reported(orders, "update")
    orders.ok(*UPDATE)

    orders.sql("UPDATE plain SET total = total / 2")
    require_settled(orders)


def test_a_killed_delete_is_reported_until_the_same_delete_finishes(orders):
    kill(orders, DELETE)
    orders.ok("delete", "orders", "--where", "id = 6")

    assert "run the delete again" in require_reported(orders, "delete")
    assert "anna" not in str(orders.sql("SELECT state FROM tiering.table_evidence"))
    orders.ok(*DELETE)

    orders.sql("DELETE FROM plain WHERE person = 'anna' OR id = 6")
    require_settled(orders)


def test_a_killed_untier_is_reported_until_it_is_run_again(orders):
    kill(orders, UNTIER)

    finish, _ = list_commands(require_reported(orders, "untier"))
    orders.ok(*finish)

    require_settled(orders)
    assert orders.sql("TABLE orders ORDER BY id") == orders.sql("TABLE plain ORDER BY id")


def test_a_killed_erasure_is_reported_until_it_is_run_again(orders):
    kill(orders, ERASE, f"{AT_THE_WARM_UNIT} OR NEW.action = 'erase'")

    [finish] = list_commands(require_reported(orders, "erasure"), ID="anna", REASON="a request")
    orders.ok(*finish)

    orders.sql("DELETE FROM plain WHERE person = 'anna'")
    require_settled(orders)


def test_a_half_done_erasure_fails_the_reads_of_the_ranges_with_the_persons_moved_rows(orders):
    orders.sql("""CREATE FUNCTION stop() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'on purpose'; END$$;
                  CREATE TRIGGER stop BEFORE UPDATE ON tiering.unit FOR EACH ROW WHEN (OLD.tier = 'cold')
                  EXECUTE FUNCTION stop()""")
    orders.refused(*ERASE)
    orders.sql("DROP FUNCTION stop CASCADE")
    orders.sql("DELETE FROM plain WHERE person = 'anna'")

    assert [work["kind"] for work in list_unfinished(orders)] == ["erasure"]
    assert all(query_all(orders, engine=engine).code for engine in ("auto", "postgres"))
    with pytest.raises(psycopg2.Error, match="an erasure of rows of orders has not finished"):
        orders.sql(f"SELECT * FROM live.orders WHERE ts >= '{time_of(WARM)}'")
    recent = f"SELECT id FROM {{}} WHERE ts >= '{time_of(WARM - 1)}'"
    assert orders.sql(recent.format("live.orders")) == orders.sql(recent.format("plain"))

    follow(orders, refusal_of_query(orders, "orders"), "erase", ID="anna", REASON="a request")
    require_settled(orders)


@pytest.mark.parametrize("words", [UPDATE, ("uninstall", "--dry-run")], ids=lambda words: words[0])
def test_a_command_that_waits_for_an_erasure_says_how_to_finish_it(orders, words):
    fail(orders, ERASE, f"{AT_THE_WARM_UNIT} OR NEW.action = 'erase'")

    follow(orders, refusal_of(orders, *words), "erase", ID="anna", TEXT="a request")

    orders.sql("DELETE FROM plain WHERE person = 'anna'")
    if words == UPDATE:
        orders.ok(*UPDATE)
        orders.sql("UPDATE plain SET total = total / 2")
        require_settled(orders)
    else:
        orders.ok("untier", "orders")
        orders.ok("uninstall", "--yes")
        assert orders.sql("TABLE orders ORDER BY id") == orders.sql("TABLE plain ORDER BY id")


def test_a_killed_conversion_is_reported_until_it_is_finished(orders):
    orders.both("UPDATE {} SET total = total * 100")
    kill(orders, ("convert", "orders", "--set", "total = total * 100"))

    [finish] = list_commands(require_reported(orders, "conversion"))
    orders.ok(*finish)

    require_settled(orders)


def test_a_finished_conversion_keeps_no_id_and_is_still_not_repeated(orders):
    expression = "CASE person WHEN 'anna' THEN total * 2 ELSE total + 1 END"
    orders.both(f"UPDATE {{}} SET total = {expression}")
    orders.ok("convert", "orders", "--set", f"total = {expression}")

    assert orders.ok(*ERASE, "--json").json["complete"]
    assert "anna" not in str(orders.sql("SELECT state FROM tiering.table_evidence"))

    orders.ok("convert", "orders", "--set", f"total = {expression.lower()}")
    orders.sql("DELETE FROM plain WHERE person = 'anna'")
    require_settled(orders)


def delete_anna(orders):
    return "undo", "--delete", str(orders.ok(*DELETE, "--json").json["number"])


def halve_totals(orders):
    return "undo", "--update", str(orders.ok(*UPDATE, "--json").json["number"])


def run_too_early(orders, transition, stages):
    """Run a transition under a mistaken policy, in which the warm unit is old enough for these stages."""
    policy = orders.policy_file.read_text()
    orders.policy_file.write_text(re.sub(rf"({stages}): \w+", rf"\1: {WARM - 2}d", policy))
    orders.move("orders", transition, at=TODAY)
    orders.policy_file.write_text(policy)


def expire_by_mistake(orders):
    run_too_early(orders, "expire", "compression|warm_to_cold|retention")
    assert orders.count("orders") == 2
    return "undo", "orders", "--expired"


def regret_all_moves(orders):
    run_too_early(orders, "warm-to-cold", "compression|warm_to_cold")
    return "undo", "orders", "--since", "2020-01-01T08:00+08:00"


@pytest.mark.parametrize("interrupt", [kill, fail])
@pytest.mark.parametrize(
    ("prepare", "kind"),
    [
        (delete_anna, "undo_delete"),
        (halve_totals, "undo"),
        (expire_by_mistake, "undo_expiry"),
        (regret_all_moves, "undo_move"),
    ],
)
def test_an_interrupted_undo_is_reported_until_it_is_run_again(orders, prepare, kind, interrupt):
    interrupt(orders, prepare(orders))

    [finish] = list_commands(require_reported(orders, kind))
    orders.ok(*finish)

    require_settled(orders)


@pytest.mark.parametrize("prepare", [delete_anna, expire_by_mistake])
def test_an_undo_that_is_refused_as_a_whole_is_not_unfinished(orders, prepare):
    words = prepare(orders)
    fail(orders, words, "NEW.action = 'undo'")
    assert list_unfinished(orders) == []

    fail(orders, ("erase", "--user", "bert", "--reason", "a request"), f"{AT_THE_WARM_UNIT} OR NEW.action = 'erase'")
    assert "an erasure is unfinished" in orders.refused(*words)
    assert [work["kind"] for work in list_unfinished(orders)] == ["erasure"]


def test_an_interrupted_undo_of_a_delete_stays_reported_until_its_last_unit_is_back(orders):
    words = delete_anna(orders)
    fail(orders, words)
    fail(orders, words)
    assert [work["kind"] for work in list_unfinished(orders)] == ["undo_delete"]

    orders.ok("undo", unit_of("orders", WARM))

    require_settled(orders)


def test_finishing_the_undo_of_a_family_unit_undoes_no_earlier_move(fresh_settings, tmp_path):
    orders = Orders.at(without_mongo(fresh_settings), tmp_path, more_datasets=ITEMS_ENTRY)
    orders.fill(ITEMS)
    orders.sql("INSERT INTO items SELECT id, id, ts FROM orders")
    orders.move_all()
    kill(orders, ("undo", unit_of("orders", COLD)), "NEW.action = 'undo' AND NEW.dataset = 'orders'")

    [finish] = list_commands(query_all(orders, "items").err)
    orders.ok(*finish)

    assert orders.sql(f"SELECT tier FROM tiering.unit WHERE begin_at <= '{time_of(COLD)}'") == [("warm",), ("warm",)]
    require_settled(orders)


@pytest.mark.parametrize(("way_out", "row_count"), [(0, 0), (1, 4)], ids=["finish", "abandon"])
def test_a_killed_discard_is_reported_until_it_is_finished_or_abandoned(orders, way_out, row_count):
    orders.sql("DROP TABLE orders CASCADE")
    kill(orders, ("discard", "orders", "--reason", "unused"))

    [work] = list_unfinished(orders)
    orders.ok(*list_commands(work["remedy"], REASON="unused")[way_out])

    remains = orders.ok("delete", "orders", "--where", "true", "--dry-run", "--json").json["row_count"]
    assert (list_unfinished(orders), remains) == ([], row_count)


@pytest.mark.parametrize("way_out", ["finish", "abandon"])
@pytest.mark.parametrize("words", [UNTIER, ("convert", "orders", "--set", "total = total + 1")], ids=lambda w: w[0])
def test_convert_and_untier_wait_for_an_unfinished_update(orders, words, way_out):
    fail(orders, UPDATE)
    read_units = partial(orders.sql, "SELECT begin_at, tier, location FROM tiering.unit ORDER BY 1")
    units = read_units()

    refusal = orders.refused(*words)

    assert (read_units(), orders.sql("SELECT count(*) FROM orders")) == (units, [(2,)])
    if way_out == "finish":
        orders.ok(*UPDATE)
        orders.sql("UPDATE plain SET total = total / 2")
    else:
        orders.ok(*list_commands(refusal)[0])
    if words != UNTIER:
        orders.both("UPDATE {} SET total = total + 1")
    orders.ok(*words)
    require_settled(orders)


def test_a_migration_during_an_unfinished_update_is_converted_with_a_warning(orders, caplog):
    """The update can be neither finished nor undone before the conversion, so a refusal would be a dead end."""
    fail(orders, UPDATE)
    orders.both("ALTER TABLE {} ALTER status TYPE text USING upper(status)")
    [work] = list_unfinished(orders)
    [abandon] = list_commands(work["remedy"])
    assert "tiering convert" in orders.refused(*abandon)

    converted = orders.ok("convert", "orders", "--set", "status = upper(status)")

    assert f"update {work['number']}" in converted.err + caplog.text
    orders.ok(*UPDATE)
    orders.sql("UPDATE plain SET total = total / 2")
    require_settled(orders)


@pytest.mark.parametrize("words", [UPDATE, DELETE, UNTIER], ids=lambda words: words[0])
def test_failed_work_is_abandoned_as_advised(orders, words):
    fail(orders, words)

    [work] = list_unfinished(orders)
    *finish, abandon = list_commands(work["remedy"])
    if "an earlier untier command was interrupted" in (ran := orders.tiering(*abandon)).err:
        orders.ok(*finish[0])
        ran = orders.tiering(*abandon)

    assert ran.code == 0, ran.err
    require_settled(orders)


@pytest.mark.parametrize("words", [UPDATE, DELETE], ids=lambda words: words[0])
def test_work_that_changed_no_row_can_be_abandoned(orders, words):
    fail(orders, words, "NEW.begin_at IS NOT NULL")

    [abandon] = list_commands(list_unfinished(orders)[0]["remedy"])
    assert "no longer reported" in orders.refused(*abandon)

    require_settled(orders)


def test_a_delete_that_failed_after_its_last_row_is_finished_by_one_that_finds_none(orders):
    fail(orders, DELETE, "NEW.action = 'delete-done'")
    assert list_unfinished(orders)

    assert orders.ok(*DELETE, "--json").json["row_count"] == 0

    orders.sql("DELETE FROM plain WHERE person = 'anna'")
    require_settled(orders)


@pytest.mark.parametrize("words", [UPDATE, DELETE], ids=lambda words: words[0])
def test_work_stays_reported_while_only_some_of_its_units_are_undone(orders, words):
    fail(orders, words, f"NEW.begin_at < '{time_of(WARM + 1)}'")

    orders.ok("undo", unit_of("orders", HOT))

    [undo] = list_commands(list_unfinished(orders)[0]["remedy"])
    orders.ok(*undo)
    require_settled(orders)


def test_an_untier_is_reported_until_its_withheld_rows_are_corrected(orders):
    orders.both("UPDATE {} SET status = 'known' WHERE id > 4")
    orders.sql("ALTER TABLE orders ADD CHECK (id <> 3 OR status = 'known')")
    orders.refused(*UNTIER)
    assert [work["kind"] for work in list_unfinished(orders)] == ["untier"]

    orders.ok("withheld", "orders", "--where", "id = 3", "--set", "status = 'known'")

    orders.sql("UPDATE plain SET status = 'known' WHERE id = 3")
    require_settled(orders)


def test_a_query_of_a_child_fails_after_a_delete_from_its_parent_in_two_databases(
    fresh_two_database_settings, tmp_path
):
    orders = Orders.at(without_mongo(fresh_two_database_settings), tmp_path, more_datasets=ITEMS_ENTRY)
    orders.fill(ITEMS)
    orders.sql("INSERT INTO items SELECT id, id, ts FROM orders")
    orders.move("orders", "hot-to-warm", at=TODAY)
    fail(orders, DELETE, f"{AT_THE_WARM_UNIT} AND NEW.dataset = 'orders'")

    [abandon] = list_commands(refusal_of_query(orders, "items"))
    orders.ok(*abandon)

    require_settled(orders)
    assert orders.count("items") == 6


def test_a_query_of_a_collection_fails_after_a_failed_delete(fresh_settings, tmp_path):
    site = NotesInstallation.create(fresh_settings, tmp_path, DOCUMENTS)
    site.fill(DOCUMENTS, (HOT, WARM))
    fail(site, ("delete", DOCUMENTS, "--where", "person = 'anna'"))

    [abandon] = list_commands(refusal_of_query(site, DOCUMENTS))
    site.ok(*abandon)

    assert list_unfinished(site) == []
    site.check(DOCUMENTS)


def test_a_failed_call_of_the_client_is_reported_until_it_is_repeated(orders):
    with orders.entered(), open_sync_access() as access:
        with at_audit_row(orders, AT_THE_WARM_UNIT, "RAISE 'on purpose'"), pytest.raises(errors.TieringError):
            access.delete("orders", where={"person": "anna"})
        assert [work["kind"] for work in list_unfinished(orders)] == ["delete"]

        access.delete("orders", where={"person": "anna"})

    orders.sql("DELETE FROM plain WHERE person = 'anna'")
    require_settled(orders)


@pytest.mark.parametrize("dataset", [TABLE, DOCUMENTS])
def test_the_client_finishes_its_failed_delete_in_every_tier(fresh_settings, tmp_path, dataset):
    site = NotesInstallation.create(fresh_settings, tmp_path, dataset)
    site.fill(dataset, (HOT, WARM, COLD))
    with site.entered(), open_sync_access() as access:
        with at_audit_row(site, AT_THE_WARM_UNIT, "RAISE 'on purpose'"), pytest.raises(errors.TieringError):
            access.delete(dataset, where={"person": "anna"}, budget=600)
        with pytest.raises(errors.UnfinishedChange):
            access.read(dataset, time_of(COLD), TODAY, budget=600)

        access.delete(dataset, where={"person": "anna"}, budget=600)

    site.forget(dataset, lambda person, age, note: person == "anna")
    site.check(dataset)


def test_a_query_reads_the_open_work_twice_and_needs_no_privilege_on_the_erasures(orders):
    """Once is for the warnings, and once in the snapshot of its rows."""
    assert calls(lambda: query_all(orders), "read_open_work") == 2
    fail(orders, DELETE)

    with closing(psycopg2.connect(orders.setting("warm_pg_url"))) as connection:  # its transaction is rolled back
        role = f"reader_{connection.info.dbname}"
        connection.cursor().execute(f"CREATE ROLE {role}; GRANT USAGE ON SCHEMA tiering TO {role}; SET ROLE {role}")
        assert [work.kind for work in read_open_work(connection, ["orders"], ["orders"])] == ["delete"]
