"""The exact bounds of the decisions on marks, compliance records, backups before moves, and verdicts."""

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.lifecycle.plan.planning import BARS, plan_one
from tests.support.builders import NOW, dataset, residence, unit
from tiering import errors
from tiering.lifecycle.plan import compliance, marks
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding, confirmed_findings
from tiering.lifecycle.plan.holds import DatasetHolds
from tiering.lifecycle.plan.moves import hold_back_expiries, plan_moves
from tiering.lifecycle.plan.verdicts import TimeRange, verdict_of
from tiering.model import Move, Stay, Tier, Transition
from tiering.model.holds import Hold
from tiering.model.marks import Divergence, DivergenceKind, Mark, MarkState

TICK = timedelta(microseconds=1)
DAY = timedelta(days=1)
OLD = "2010-01-05"


@pytest.mark.parametrize(("held", "settled", "confirmed", "kind"), [
    ({4: "known", 5: "known"}, 0, 5, None), ({6: "known"}, 0, 5, None), ({4: "known"}, 0, 5, "behind"),
    ({}, 0, 1, "behind"), ({5: "other"}, 5, 5, "ahead"), ({4: "other", 5: "known"}, 5, 5, None),
    ({4: "other", 5: "known"}, 3, 5, "ahead"), ({4: "other"}, 5, 3, "ahead"),
])  # fmt: skip
def test_a_store_diverges_by_an_unknown_or_a_missing_mark(held, settled, confirmed, kind):
    state = MarkState(settled, {"lake": confirmed})
    divergence = marks.compare_marks("lake", [Mark(*pair) for pair in held.items()], {"known"}, state)
    assert (divergence and divergence.kind) == kind


@pytest.mark.parametrize("furthest", range(3))
def test_a_read_is_refused_up_to_the_furthest_horizon(furthest):
    own, held, diverged = ({"bars": NOW if number == furthest else NOW - DAY} for number in range(3))
    facts = [Divergence("lake", DivergenceKind.AHEAD, "", diverged)], [Mark(1, "", held)], own
    marks.require_unaffected("bars", NOW, *facts)
    with pytest.raises(errors.NotReconciled):
        marks.require_unaffected("bars", NOW - TICK, *facts)


def test_a_declared_restore_affects_every_store_and_time():
    divergences = [Divergence("lake", DivergenceKind.BEHIND, ""), Divergence("ledger", DivergenceKind.DECLARED, "")]
    assert marks.divergences_affecting(divergences, ["lake"]) == divergences
    with pytest.raises(errors.NotReconciled):
        marks.require_unaffected("bars", NOW, divergences, [], {})


@pytest.mark.parametrize("difference", [{"dataset": "news"}, {"begin": None}, {"placed_at": NOW - TICK}])
def test_a_lift_ends_only_the_placement_that_it_names(difference):
    lifted = compliance.HoldChange("bars", NOW, NOW, "a case", "counsel")
    other = replace(lifted, **difference)
    lift = replace(lifted, placed_at=None, ends=(NOW,))
    assert list(compliance.holds_in_force([lift, lifted, other]).values()) == [[other]]


def test_concurrent_holds_cover_the_longer_range():
    placements = [compliance.HoldChange("bars", NOW, NOW, "", "", (), end) for end in (NOW + TICK, NOW + DAY, None)]
    assert compliance.held_until(placements) == NOW + DAY


def test_a_second_hold_counts_and_any_hold_covers_a_state_table():
    holds = [Hold("bars", unit(day).begin, day, "counsel") for day in (OLD, "2024-01-05")]
    assert DatasetHolds.of(BARS, holds, {}).reason_for(unit("2024-01-05")) == "2024-01-05"
    assert DatasetHolds.of(dataset(state="state"), holds, {}).reason_for_dataset()


def erasure(salt, until, *later):
    return compliance.ErasureRequest(1, salt.hex(), compliance.keyed_hash(salt, "ann"), "", "", until, until, later)


@pytest.mark.parametrize("second_salt", [b"first", b"second"])
def test_two_erasures_of_a_person_cover_the_rows_of_both(second_salt):
    registry = compliance.ErasureRegistry([erasure(b"first", NOW - DAY, NOW + DAY), erasure(second_salt, NOW)])
    covered = [at for at in (None, NOW, NOW + TICK, NOW + DAY) if registry.covers("ann", at)]
    assert covered == [None, NOW, NOW + DAY]
    assert registry.find("ann").last == NOW + DAY
    assert not registry.covers("bob", NOW)


def test_the_digest_changes_with_every_covered_time():
    requests = [erasure(b"salt", NOW), erasure(b"salt", NOW + DAY), erasure(b"salt", NOW, NOW + DAY)]
    assert len({compliance.ErasureRegistry([request]).digest for request in requests}) == 3


@pytest.mark.parametrize("direction", [1, -1])
def test_an_erased_object_leads_to_its_last_successor(direction):
    records = [compliance.ErasedObjects("", step) for step in ({"a": "b"}, {"a": None}, {"b": "c"}, {"c": "d"})]
    assert compliance.successors_of(records[::direction])["a"] == "d"


@pytest.mark.parametrize(("day", "tier"), [(OLD, Tier.HOT), ("2020-01-05", Tier.WARM), (OLD, Tier.COLD)])
def test_a_unit_leaves_only_after_a_backup_that_began_after_its_write(day, tier):
    for backed_up_at, expected in ((None, Stay), (NOW - TICK, Stay), (NOW, Move)):
        home = residence(day, tier, written_at=NOW, backed_up_at=backed_up_at)
        assert isinstance(plan_one(home, of=dataset(wait_for_backup=True)), expected)


@pytest.mark.parametrize("obstacle", [{"is_kept": True}, {"dropped_table": "app.lines"}, {"overlaps": "another"}])
def test_a_unit_with_an_obstacle_does_not_expire(obstacle):
    assert isinstance(plan_one(residence(OLD, Tier.COLD, **obstacle)), Stay)


def test_late_rows_of_an_expired_unit_stay_under_a_hold_or_a_longer_retention():
    assert isinstance(plan_one(residence(OLD, Tier.EXPIRED, late_count=1, hold="a case")), Stay)
    young = residence("2024-01-05", Tier.EXPIRED, late_count=1)
    assert plan_one(young).transition is Transition.MERGE
    assert isinstance(plan_one(replace(young, location="in the trash")), Stay)


@pytest.mark.parametrize("direction", [1, -1])
def test_any_held_relative_keeps_a_unit(direction):
    home = residence(OLD, Tier.COLD)
    due, held = (plan_moves(BARS, [replace(home, hold=reason)], NOW, NOW) for reason in ("", "a case"))
    assert hold_back_expiries(due, [home], [due]).moves
    assert not hold_back_expiries(due, [home], [due, held][::direction]).moves


@pytest.mark.parametrize("facts", [{}, {"tier": Tier.WARM, "late_count": 1}, {"tier": Tier.WARM, "quarantine": "bad"}])
def test_unchecked_rows_have_not_passed(facts):
    homes = [residence(**facts)]
    assert not verdict_of(plan_moves(BARS, homes, NOW, NOW), homes, []).passed


def test_a_range_selects_no_adjacent_unit():
    days = [unit(f"2024-01-0{day}") for day in (4, 5, 6)]
    assert list(filter(TimeRange(days[1].begin, days[1].end).touches, days)) == [days[1]]


def test_a_finding_is_confirmed_although_its_text_has_changed():
    finding = FsckFinding(FindingCode.WRONG_ROWS, "bars", "9 rows")
    assert confirmed_findings([finding], [replace(finding, text="8 rows")]) == [finding]
