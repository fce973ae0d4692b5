"""A sample of `python -m tests.suites.faults.access.web`, and its model."""

import pytest

from tests.suites.faults.access.web import PROBLEMS, carry_out
from tests.suites.faults.access.web_model import Register, Write
from tests.support.seeds import choose_seed


def test_the_model_finds_foreign_and_stale_answers():
    register = Register()
    register.writes |= {"unflushed": Write(1, 10, 2), "other worker": Write(1, 11, 2), "last": Write(3, 10, 4, 4, 4)}
    faults = [register.fault_of(version, 5) for version in (*register.writes, "unknown")]
    assert faults == ["stale", "stale", "", "", "foreign"]
    assert not register.fault_of(None, 3.5)


@pytest.mark.slow
def test_no_reply_is_foreign_or_stale_when_a_worker_and_a_master_are_killed():
    counts = carry_out(requests=600, faults=2, workers=2, seed=choose_seed())
    assert not any(counts[name] for name in PROBLEMS), counts
