"""Each kind of time-ordered key is drawn, and gives the twin's answers after the flows have moved it."""

import pytest

from tests.suites.twin import existing, keys
from tests.suites.twin import operations as op
from tests.suites.twin.draw import draw_history
from tests.suites.twin.run import run_history


def test_every_key_is_drawn_with_and_without_views():
    setups = [draw_history("keys", seed, 10).world for seed in range(12)]
    assert len({(setup.time, setup.cold_rows) for setup in setups}) == 2 * len(keys.TIMES)


@pytest.mark.slow
@pytest.mark.parametrize(("time", "databases"), [("uuid7", 2), ("ulid_lowercase", 1), ("snowflake", 1)])
def test_every_reader_agrees_after_the_flows(time, databases, servers):
    steps = [op.Write("upsert", day, tuple(op.SLOTS), seed=day) for day in (0, 1, 2, op.YOUNG_DAY)]
    steps += [op.Move("hot-to-warm", 2, by_flow=True), op.Move("warm-to-cold", 1, by_flow=True), op.Move("compress", 2)]
    steps += [op.Write(way, day, (0, 5), seed=9) for way, day in (("real_time", 0), ("load replace", 2))]
    steps += [op.Write("archival", 1, (0, 5), seed=9), op.Read("live", 2, 2, 0), op.Read("read rows", 2, 2, 0)]
    steps += [op.Read(reader, 0, 2, seed) for seed, reader in enumerate(existing.READERS)]
    steps += [op.Delete("client", 0, 0, 1), op.UndoDelete(), op.UntierAll()]
    setup = op.Table(databases, "text", ("integer",), cold_rows="omit", layout="rows", time=time)
    outcome = run_history(op.History(setup, tuple(steps)), servers, print)
    if outcome.violation:
        raise outcome.violation
    assert outcome.counts["units: warm-to-cold"] == 2
    assert outcome.counts["compared: iceberg, cold"]
