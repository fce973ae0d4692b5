"""A delete that meets writers, open moves and its own death."""

from itertools import count
from types import SimpleNamespace

import pytest
from pymongo import MongoClient

from tests.corrections.notes import COLD, DATASETS, DOCUMENTS, HOT, TABLE, TODAY, WARM, NotesInstallation
from tests.corrections.stopped_moves import stop_before_commit, stores_of
from tests.suites.history.kill import run_killed
from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.stale_reads import query_site_as_stored
from tiering.context import reuse_stores
from tiering.corrections import api
from tiering.corrections.condition import build_condition
from tiering.model import State, Transition
from tiering.stores.ledger.takeover import forget_open_move

slow = pytest.mark.slow
both = pytest.mark.parametrize("dataset", DATASETS)


@both
def test_a_hot_row_that_is_corrected_after_the_query_stays(site, dataset):
    site.write(dataset, [HOT])
    with stores_of(site, dataset) as (stores, definition):
        selection = api.select_rows(
            stores, definition, build_condition(stores, definition, "note = 'first'", TODAY).find_keys
        )
        site.write(dataset, [HOT], ["anna"], "corrected")
        assert api.delete(stores, selection, TODAY, "test").row_count == 1
    assert site.rows(dataset) == [(("anna", HOT), "corrected")]


@slow
@pytest.mark.parametrize(("dataset", "after_query"), [(TABLE, 1), (TABLE, 2), (DOCUMENTS, 2)])
def test_a_row_that_is_corrected_during_the_delete_goes_only_if_it_still_matches(site, dataset, after_query):
    site.fill(dataset, (HOT, WARM, COLD))
    queries = count(1)
    with stores_of(site, dataset) as (stores, definition):

        def find(span):
            found = build_condition(stores, definition, "note LIKE 'first%'", TODAY).find_keys(span)
            if next(queries) == after_query:
                site.write(dataset, [HOT, WARM, COLD], ["anna"], "corrected")
                site.write(dataset, [HOT, WARM], ["bert"], "first, and still wrong")
                site.run(dataset, *["merge"] * (after_query - 1))
            return found

        done = api.delete(stores, api.select_rows(stores, definition, find), TODAY, "test")

    site.forget(dataset, lambda person, age, note: person == "bert")
    assert done.row_count == 3
    site.check(dataset)
    site.check_stores()


@slow
@pytest.mark.parametrize(("dataset", "databases"), [(TABLE, 1), (TABLE, 2), (DOCUMENTS, 1)])
def test_an_open_move_does_not_publish_the_deleted_rows(site, dataset):
    site.fill(dataset, (HOT, WARM))
    site.write(dataset, [COLD + 1])
    site.run(dataset, "hot-to-warm")
    site.write(dataset, [WARM], note="corrected")
    site.write(dataset, [WARM + 1])
    site.write(dataset, [WARM + 2], ["anna"])
    for transition in (Transition.HOT_TO_WARM, Transition.MERGE, Transition.WARM_TO_COLD):
        stop_before_commit(site, dataset, transition)
    site.write(dataset, [WARM + 1], ["anna"], "over a sealed row")

    assert site.delete(dataset, "person = 'anna'")["row_count"] == 5

    site.forget(dataset, lambda person, age, note: person == "anna")
    site.check(dataset)
    site.run(dataset, "hot-to-warm", "merge", "warm-to-cold")
    site.check(dataset)
    assert site.sql("SELECT FROM tiering.move WHERE state NOT IN ('COMMITTED', 'RECLAIMED')", database="warm") == []
    assert site.ok("reconcile", "--json").json["repairs"] == []
    site.check_stores()


@slow
def test_the_rows_that_quarantined_a_unit_can_be_deleted(fresh_settings, tmp_path):
    site = FewDatasets.on(without_mongo(fresh_settings), tmp_path, "market_bars")
    site.add_bars(TODAY, 1)
    site.add_bars(TODAY.replace(month=1), 3)
    site.sql("UPDATE hot.market_bars SET low = -1 WHERE symbol = 'S2'")
    assert site.tiering("run", "hot-to-warm", "--dataset", "market_bars", "--at", TODAY).code == 3

    assert site.ok("delete", "market_bars", "--where", "low < 0", "--json").json["row_count"] == 1
    site.ok("release", "market_bars/2024-01-20")
    site.move("market_bars", "hot-to-warm", at=TODAY)

    assert site.sql("SELECT symbol FROM warm.market_bars ORDER BY 1") == [("S0",), ("S1",)]


@pytest.fixture
def killable_site(fresh_two_database_settings, tmp_path, dataset):
    """`run_killed` needs every server, even for a table."""
    with reuse_stores():
        yield NotesInstallation.create(fresh_two_database_settings, tmp_path, dataset)


@slow
@both
def test_a_delete_that_is_killed_again_and_again_finishes_and_never_shows_an_old_version(killable_site, dataset):
    site = killable_site
    site.fill(dataset, (HOT, WARM, COLD))
    site.write(dataset, [WARM, COLD], ["anna"], "corrected")
    gone = site.forget(dataset, lambda person, age, note: person == "anna")
    left = set(gone.items())
    words = ("delete", dataset, "--where", "person = 'anna'")
    with MongoClient(site.setting("hot_mongo_url")) as client:
        world = SimpleNamespace(site=site, directory=site.directory, mongo=lambda _: client.get_default_database())
        for change in count(1):
            ran = run_killed(world, words, change)
            stored = query_site_as_stored(site, f"SELECT person, ts, note FROM {dataset}")
            seen = {((person, (TODAY - at).days), note) for person, at, note in stored}
            if 0 < len(seen.intersection(gone.items())) < len(gone):
                assert "tiering undo --delete" in site.tiering("query", f"SELECT count(*) FROM {dataset}").err
            assert set(site.expected[dataset].items()) <= seen <= {*site.expected[dataset].items(), *left}, change
            left &= seen
            if ran:
                break
    assert (ran.code, left, change > 5) == (0, set(), True)
    site.check_stores()

    for number in sorted({one["delete"] for one in site.ok("undo", "--json").json["units"]} - {None}):
        site.ok("undo", "--delete", number)
    site.expected[dataset] |= gone
    site.check(dataset)


@slow
def test_undo_still_lists_after_a_reconciliation_has_forgotten_the_move_of_a_killed_delete(site):
    site.write(TABLE, (HOT,))
    site.delete(TABLE, "person = 'anna'")
    site.sql("UPDATE tiering.move SET state = 'VERIFIED' WHERE transition = 'delete'")
    with stores_of(site, TABLE) as (stores, _), stores.warm.transaction("cancel", TABLE) as connection:
        [move] = stores.ledger.moves(TABLE, [State.VERIFIED])
        forget_open_move(connection, move.unit)
    assert site.ok("undo", "--json").json["units"] == []
