"""A copy is not verified if it is empty, has other values, or is in the wrong storage class."""

from datetime import timedelta

import pytest

from tests.corrections.notes import TABLE, TODAY, time_of
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.file_dataset import POLICIES, InstalledFiles
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.install import install_schemas
from tiering.lifecycle.move_context import verify_copy
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.untier.effects import verify_returned_rows
from tiering.model import State, Unit
from tiering.model.fingerprint import ColumnPrint, Fingerprint
from tiering.policy.parser import parse_policies
from tiering.stores.opening import open_stores

SOURCE = Fingerprint(3, (ColumnPrint("note", 3, 17),))
ALTERED = Fingerprint(3, (ColumnPrint("note", 3, 18),))


def test_a_copy_needs_at_least_one_byte():
    verify_copy("a unit", SOURCE, SOURCE, 1)

    with pytest.raises(errors.FingerprintMismatch, match="empty"):
        verify_copy("a unit", SOURCE, SOURCE, 0)


@pytest.mark.parametrize(
    ("row_count", "actual"), [(3, ALTERED), (2, SOURCE), (4, SOURCE)], ids=["values", "more", "fewer"]
)
def test_returned_rows_must_equal_their_source_and_the_ledgers_count(row_count, actual):
    with pytest.raises(errors.FingerprintMismatch):
        verify_returned_rows(Unit(TABLE, time_of(1), TODAY), row_count, SOURCE, actual)


def test_a_file_that_has_kept_its_class_fails_every_verification(fresh_settings):
    with open_stores(without_mongo(fresh_settings), parse_policies(POLICIES, "test")) as stores:
        install_schemas(stores)
        files = InstalledFiles(stores, lifecycle.require_dataset(stores, "charts"), TODAY)
        files.write("a")
        (stat,) = stores.files.list("charts/")
        later = stat.modified_at + timedelta(days=35)
        move_ids = files.begin(later)
        (sealed,) = lifecycle.run_moves(stores, move_ids, later, "test", [MoveStep.SEAL])
        stores.ledger.advance_and_commit(sealed.record, State.COPIED)

        for _ in range(2):
            with pytest.raises(errors.VerificationError, match="not in STANDARD_IA"):
                lifecycle.run_moves(stores, move_ids, later, "test", [MoveStep.VERIFY])

        assert files.body("a") == b"chart"
