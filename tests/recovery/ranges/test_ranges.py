"""No short history makes the planner of `reconcile` give a wrong answer in silence, or report a plain restore."""

import pytest

from tests.recovery.ranges.explore import explore, read_shortest
from tests.recovery.ranges.oracle import Plain, is_allowed
from tests.recovery.ranges.world import LAYOUTS

LENGTH = 4
ERASED_WHILE_HOT = "documents: cold, sweep, [backup], reopen b, erase b; restore lake and ledger and warm"
"""The check runs before erasures are applied again, and no version records this one. So it reports a row too many."""


@pytest.fixture(scope="module", params=LAYOUTS)
def exploration(request):
    return explore(request.param, LENGTH)


def test_every_answer_is_the_plain_tables_or_is_reported(exploration):
    print(dict(exploration.counts))
    assert [str(case) for case in exploration.wrong[:5]] == []
    assert exploration.counts["states"] > 5000


def test_nothing_is_reported_while_an_exact_copy_is_left(exploration):
    assert [str(case) for case in exploration.needless[:5]] == []


def test_the_final_check_accepts_the_right_answers(exploration):
    assert {str(case) for case in exploration.false_alarms} <= {ERASED_WHILE_HOT}


def test_every_branch_has_a_history_that_is_replayed_on_real_servers(exploration):
    [layout] = {case.layout for case in exploration.shortest.values()}
    replayed = {branch for case in read_shortest() if case.layout == layout for branch in case.outcome.branches}
    assert exploration.shortest.keys() <= replayed, "run `python -m tests.recovery.ranges --write`"


def test_the_oracle_rejects_a_row_that_existed_neither_at_the_restored_time_nor_later():
    states = [Plain({"a": 0}, frozenset()), Plain({"a": 0, "b": 1}, frozenset()), Plain({"a": 0}, frozenset())]
    databases = frozenset({"hot", "ledger"})
    for restored in ({"hot"}, {"ledger"}, databases):
        assert is_allowed({"a": 0}, states, frozenset(restored), databases)
        assert not is_allowed({"a": 0, "b": 1}, states, frozenset(restored), databases)
        assert not is_allowed({}, states, frozenset(restored), databases)
