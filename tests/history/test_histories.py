"""One short random history, and every history that once failed."""

import itertools

import pytest

from tests.history.draw import draw_history
from tests.history.kept import KEPT
from tests.history.operations import Restore
from tests.history.simulator import run_history
from tests.support.seeds import choose_seed


def check(history, stack):
    outcome = run_history(history, stack, print)
    if outcome.violation:
        raise outcome.violation
    return outcome.counts


def restores_after_a_cold_move(history):
    later = itertools.dropwhile(lambda one: getattr(one, "transition", "") != "warm-to-cold", history.operations)
    return any(isinstance(one, Restore) and len(one.stores) == 1 for one in later)


def test_a_short_random_history_with_a_restore(stack):
    histories = (draw_history(seed, 24) for seed in itertools.count(choose_seed()))
    history = next(one for one in histories if one.world != "regions" and restores_after_a_cold_move(one))
    counts = check(history, stack)
    assert counts["restore"]
    assert counts["reconcile"]
    assert counts["queries checked"]


@pytest.mark.slow
@pytest.mark.parametrize("name", KEPT)
def test_a_kept_history(name, stack):
    assert not check(KEPT[name], stack)["skipped"]
