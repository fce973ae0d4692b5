"""Deletes, expiries of tenants and erasures take children only together with their parents."""

from contextlib import closing

import pytest

from tests.corrections.delete_steps import snapshot_anna
from tests.corrections.notes import HOT, TABLE, TODAY, WARM, time_of
from tests.corrections.tiered_notes import open_notes
from tests.erasure.erasure_steps import BegunErasure
from tests.lifecycle.saved_stores import SavedStores
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import REPLACING
from tiering import errors
from tiering.corrections.children import delete_children
from tiering.corrections.tenants.expire import expire_tenants
from tiering.corrections.tenants.search import require_searchable
from tiering.model import Transition
from tiering.query.api import query
from tiering.stores.postgres.time_survey import SMALL_PAGES_MAX

FAMILY = {
    TABLE: """{class: user_data, table: public.visits, time_column: ts, key: [id], unit: 1d, subject: person,
        tenant_retention: {column: person, keep: {anna: 5d}}}""",
    "replies": "{parent: visits, table: public.replies, key: [id]}",
}
TABLES = f"""
CREATE TABLE public.visits (id int PRIMARY KEY, person text, ts timestamptz, note text);
CREATE TABLE public.replies (id int PRIMARY KEY, visit_id int REFERENCES public.visits);
CREATE INDEX by_time ON public.visits (ts);
CREATE INDEX ON public.replies (visit_id);
INSERT INTO public.visits VALUES (1, 'anna', '{time_of(WARM)}', 'first'), (2, 'bert', '{time_of(WARM)}', 'first'),
                                 (3, 'anna', '{time_of(HOT)}', 'first'), (4, 'bert', '{time_of(HOT)}', 'first');
INSERT INTO public.replies SELECT id, id FROM public.visits"""


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def notes(saved_stores):
    """The older visits are warm, and their replies wait for their own move."""

    def prepare():
        with open_notes(saved_stores.settings, FAMILY) as opened:
            opened.install(TABLES)
            opened.move(Transition.HOT_TO_WARM)

    saved_stores.reset(prepare)
    with open_notes(saved_stores.settings, FAMILY) as opened:
        yield opened


def reply_ids(notes):
    return query(notes.stores, "SELECT id FROM replies ORDER BY id")["id"].to_pylist()


@pytest.mark.parametrize("has_moved", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_parent_that_was_corrected_after_the_query_keeps_its_children(notes, has_moved):
    request, target = snapshot_anna(notes, WARM)
    notes.sql(f"{REPLACING} INSERT INTO public.visits VALUES (1, 'anna', %s, 'corrected')", (time_of(WARM),))
    if has_moved:
        notes.of("replies").move(Transition.HOT_TO_WARM)
        notes.move(Transition.MERGE)

    is_complete = delete_children(request, target, (target.unit.begin, target.unit.end))

    assert reply_ids(notes) == [1, 2, 3, 4]
    assert not is_complete


def test_a_dry_run_expires_no_tenant(notes):
    result = expire_tenants(notes.stores, TABLE, TODAY, TODAY, "test", dry_run=True)

    assert result.rows == {notes.unit(WARM).name: 1}
    assert reply_ids(notes) == [1, 2, 3, 4]


def test_tenants_are_not_searched_in_a_large_table_without_an_index(notes):
    notes.sql(
        """DROP INDEX public.by_time; ALTER TABLE public.visits SET (fillfactor = 10);
           INSERT INTO public.visits SELECT 10 + n, 'bert', %s, repeat('x', 900) FROM generate_series(0, %s) n""",
        (TODAY, SMALL_PAGES_MAX),
    )

    with pytest.raises(errors.SchemaMismatch, match="no index"):
        require_searchable(notes.stores, notes.dataset)


def test_an_erased_parent_takes_only_its_own_children(notes):
    BegunErasure(notes, "anna").erase("public.visits")

    assert notes.sql("SELECT id FROM public.replies") == [(4,)]
