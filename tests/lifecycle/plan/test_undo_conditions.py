"""No undo is planned that would lose merged rows or bring back deleted ones."""

from dataclasses import replace

import pytest

from tests.support.builders import NOW, unit
from tests.support.move_details import move_details
from tiering.lifecycle.plan.undo import plan_rescue, plan_undo
from tiering.model import Form, State, Tier
from tiering.stores.ledger.move_details import SupersededCopy
from tiering.stores.ledger.records import MoveKind, MoveRecord, TrashRecord, UnitRecord

WARM = UnitRecord(unit(), Tier.WARM, "warm.bars", False, 1, 1)
BEFORE = SupersededCopy(tier=Tier.WARM, row_count=1)


def move(move_id, transition, target="warm.bars", **details):
    fields = (MoveKind(transition), State.COMMITTED, "", target, move_details(**details))
    return MoveRecord(move_id, WARM.unit, *fields, 0, 0, 0, 0, {}, "", "", 0)


def trash(move_id, store, location="tier_trash.bars_old"):
    return TrashRecord(1, move_id, "bars", WARM.unit.begin, store, location, 1, NOW)


FIRST_MOVE = move(1, "hot-to-warm")
HOT_COPY = trash(1, "hot")
DAY = f"{WARM.unit.begin.isoformat()}/{WARM.unit.end.isoformat()}"
MERGE_TRASH = (f"hot:a@{DAY}", f"warm:b@{DAY}", "warm:replaced")


@pytest.mark.parametrize(("form", "items"), [
    (Form.TABLE, [trash(2, "hot"), trash(2, "warm")]),
    (Form.DOCUMENTS, [trash(2, "documents", location) for location in MERGE_TRASH]),
])  # fmt: skip
def test_a_merge_is_undone_only_with_all_of_its_trash(form, items):
    moves = [FIRST_MOVE, move(2, "merge", trash_collections={"hot": "a", "warm": "b"}, has_replaced_documents=True)]
    assert set(plan_undo(form, WARM, moves, items).items) == set(items)
    for swept in items:
        assert plan_undo(form, WARM, moves, [HOT_COPY, *(item for item in items if item != swept)]) is None


@pytest.mark.parametrize(("record", "moves"), [
    pytest.param(WARM, [move(2, "delete", superseded=BEFORE)], id="delete"),
    pytest.param(WARM, [move(2, "hot-to-warm")], id="moved again"),
    pytest.param(replace(WARM, unit=unit(generation=2)), [], id="another generation"),
    pytest.param(replace(WARM, tier=Tier.COLD), [], id="another tier"),
    pytest.param(replace(WARM, tier=Tier.COLD), [move(2, "warm-to-cold", "s3://lake/a")], id="swept export"),
    pytest.param(replace(WARM, tier=Tier.EXPIRED), [move(2, "expire")], id="swept expiry"),
])  # fmt: skip
def test_an_outdated_hot_copy_does_not_return(record, moves):
    assert plan_undo(Form.TABLE, WARM, [FIRST_MOVE], [HOT_COPY])
    assert plan_undo(Form.TABLE, record, [FIRST_MOVE, *moves], [HOT_COPY]) is None


def test_a_rescue_reports_lost_merges_and_revived_deletes():
    moves = [FIRST_MOVE, move(2, "merge"), move(3, "delete", superseded=BEFORE, number=7)]
    plan = plan_rescue(Form.TABLE, WARM, moves, [HOT_COPY, trash(3, "hot", "tier_trash.bars_m3_deleted")])
    assert plan.items == [HOT_COPY]
    assert plan.lacks_late
    assert plan.revived_deletes(Form.TABLE) == [7]


def test_a_rescue_returns_no_expired_rows():
    assert plan_rescue(Form.TABLE, WARM, [FIRST_MOVE, move(2, "expire"), move(3, "merge")], [HOT_COPY]) is None
