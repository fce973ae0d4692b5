"""An object lock protects a unit until the instant at which it ends, even if the policy no longer asks for it."""

from datetime import timedelta

import pytest

from tests.corrections.delete_steps import select_anna
from tests.corrections.notes import COLD, DEFINITIONS, HOT, TABLE
from tests.corrections.tiered_notes import open_notes
from tests.support.setups.few_datasets import without_mongo
from tiering import errors
from tiering.corrections.api import require_unprotected
from tiering.erasure.plan import DataSubject
from tiering.erasure.rounds import plan_erasure
from tiering.lifecycle.maintenance import convert, discard
from tiering.model.migration import Conversion, MigrationState


@pytest.fixture(scope="module")
def notes(module_settings):
    settings = without_mongo(module_settings)
    with open_notes(settings, {TABLE: DEFINITIONS[TABLE].replace("lock: false", "lock: true")}) as locked:
        locked.install()
        locked.fill(HOT, COLD)
    with open_notes(settings, {TABLE: DEFINITIONS[TABLE]}) as opened:
        yield opened


@pytest.fixture
def until(notes):
    return notes.stores.objects.locked_until(notes.stores.key(notes.record(COLD).location))


def check_delete(notes, now):
    require_unprotected(notes.stores, select_anna(notes, COLD), now)


def check_discard(notes, now):
    discard._require_unprotected(notes.stores, notes.dataset, now)


def check_conversion(notes, now):
    _, columns = convert._read_columns(notes.stores, notes.dataset)
    converter = convert._build_converter(columns, MigrationState(conversion=Conversion(discards_rows=True)))
    convert._require_rebuildable(notes.stores, notes.dataset, converter, now)


@pytest.mark.parametrize("check", [check_delete, check_discard, check_conversion])
def test_locked_rows_are_refused_until_the_lock_ends(notes, until, check):
    with pytest.raises(errors.ObjectLocked):
        check(notes, until - timedelta(seconds=1))

    check(notes, until)


def test_the_lock_is_an_obstacle_to_an_erasure(notes, until):
    plan = plan_erasure(notes.stores, DataSubject("anna"))

    assert [obstacle.until for obstacle in plan.obstacles] == [until]
