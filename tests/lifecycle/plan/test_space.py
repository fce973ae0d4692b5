"""The budgets in the policy file, and which moves they admit."""

import random
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.seeds import choose_seed
from tiering.errors import PolicyError
from tiering.lifecycle.plan.space import BudgetUse, CopyProfile, RowSizes, admit_moves, estimate_move
from tiering.model import Move, Transition, Unit
from tiering.model.space import SpaceBudget, SpaceCost
from tiering.policy.parser import parse_policies

DAYS = [datetime(2024, 1, 1, tzinfo=UTC) + timedelta(days=number) for number in range(9)]
MOVES = [Move(Unit("events", day, day + timedelta(days=1)), Transition.HOT_TO_WARM) for day in DAYS]


def parse(sweep):
    return parse_policies(f"logs: {{warm_to_cold: 1y, retention: 9y}}\nsweep: {{{sweep}}}", "test")


def test_sizes_are_exact_and_void_no_saved_plan():
    rng = random.Random(choose_seed())
    default = parse("")
    assert default.budget.disk_bytes is None
    for unit, factor in (("kB", 10**3), ("MB", 10**6), (" GiB", 2**30), ("TB", 10**12)) * 5:
        tenths = rng.randrange(1, 10**6)
        policies = parse(f"disk_budget: {tenths / 10}{unit}, wal_budget: none")
        assert (policies.budget, policies.version) == (SpaceBudget(tenths * factor // 10, None), default.version)


@pytest.mark.parametrize("size", ["100", "0MB", "-1GB", "1Gb", "1e3MB", "true", "null", "[1GB]", "20%"])
def test_other_sizes_are_refused(size):
    with pytest.raises(PolicyError, match="sweep.disk_budget"):
        parse(f"disk_budget: {size}")


def test_new_copies_fit_and_begun_or_free_moves_never_wait():
    rng = random.Random(choose_seed())
    for _ in range(300):
        sizes = {move: rng.choice((0, 5, 20, 60, 100, 101)) for move in MOVES}
        use = BudgetUse(rng.choice((0, 40, 150)), begun=rng.sample(DAYS, 2))
        admission = admit_moves({move: SpaceCost(size) for move, size in sizes.items()}, SpaceBudget(100), use)
        new = [move for move in MOVES if sizes[move] and move.unit.begin not in use.begun]
        expected = [move for move in new if sizes[move] <= 100]
        assert admission.is_oversized == (expected != new)
        while expected and use.disk_bytes + sum(sizes[move] for move in expected) > 100:
            expected.pop()
        assert admission.moves == tuple(move for move in MOVES if move in expected or move not in new)
        assert bool(admission.reason) == (expected != new)


@pytest.mark.parametrize(("reader", "lag", "count"), [("", 0, 9), ("slot", 0, 3), ("slot", 99, 1), ("slot", 100, 0)])
def test_a_wave_ends_when_its_wal_would_use_up_the_budget(reader, lag, count):
    costs = dict.fromkeys(MOVES, SpaceCost(1, 40))
    assert admit_moves(costs, SpaceBudget(None, 100), BudgetUse(0, reader, lag)).moves == tuple(MOVES[:count])


@pytest.mark.parametrize("row_count", [10**6, 10**7])
def test_a_cold_merge_costs_only_its_late_rows(row_count):
    text = "logs: {warm_to_cold: 1y, retention: 9y}\ndatasets: {t: {class: logs, time_column: at, key: [at], unit: 1d}}"
    [dataset] = parse_policies(text, "test").datasets
    move = Move(MOVES[0].unit, Transition.MERGE, row_count + 3, 30 * row_count)
    for sizes in (RowSizes(100), RowSizes()):
        assert estimate_move(dataset, CopyProfile(writes_wal=True), sizes, move, row_count) == SpaceCost(300, 300)
