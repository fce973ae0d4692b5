"""A history of views reaches the forms of statement, and both outcomes of a policy."""

import pytest

from tests.suites.twin import operations as op
from tests.suites.twin.run import run_history


@pytest.mark.slow
def test_waiting_statements_and_policies_are_compared(servers):
    steps = [op.Write("upsert", day, tuple(op.SLOTS), seed=day) for day in (0, 1, op.YOUNG_DAY)]
    steps += [op.Move("hot-to-warm", 1), op.Move("warm-to-cold", 0)]
    steps += [op.Read("policy", 0, 1, seed) for seed in (0, 1, 5)]
    outcome = run_history(op.History(op.Table(1, "text", ("integer",), cold_rows="read"), tuple(steps)), servers)
    assert outcome.violation is None
    assert outcome.counts["by design: view-old-snapshot"]
    assert outcome.counts["by design: policy-reads-tiered"]
    assert outcome.counts["compared: policy, cold"]
