"""Application statements during partition changes do not fail, miss rows or queue behind a reader."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from tests.support.setups.table_dataset import NOW, days_ago, open_world
from tests.support.wait import wait_until
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition
from tiering.stores.postgres.connection import execute, fetch

pytestmark = pytest.mark.slow

DAY = days_ago(30)
ROWS = 60
BAR = f"INSERT INTO hot.market_bars VALUES ('NEW', 'US', '1m', '{DAY}', 1, 1, 1, 1, 1, 1, 'test')"
GATE = """CREATE FUNCTION gate() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS
            'BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN true; END'"""


@pytest.fixture
def world(fresh_settings):
    with open_world(fresh_settings) as opened:
        opened.insert_day(DAY)
        yield opened


def run(world, statement):
    with world.stores.hot.transaction("use", "bars") as connection:
        return execute(connection, statement)


def count_waiting(world):
    return run(world, "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'")


@contextmanager
def closed_gate(world):
    """Block every caller of gate() until the end of the block."""
    run(world, GATE)
    with closing(world.stores.hot.connect()) as keeper:
        execute(keeper, "SELECT pg_advisory_lock(7)")
        yield


@pytest.mark.parametrize(
    ("statement", "rows"),
    [
        (BAR, 1),
        ("SELECT FROM hot.market_bars", ROWS),
        ("UPDATE hot.market_bars SET volume = 5", ROWS),
        ("DELETE FROM hot.market_bars", ROWS),
    ],
    ids=["insert", "select", "update", "delete"],
)
def test_statement_while_its_partition_is_being_created(world, statement, rows):
    with ThreadPoolExecutor() as pool, closed_gate(world):
        run(
            world,
            """CREATE FUNCTION hold_up() RETURNS event_trigger LANGUAGE plpgsql SET lock_timeout = 0 AS
                 'BEGIN PERFORM gate(); END';
               CREATE EVENT TRIGGER hold_up ON ddl_command_end WHEN TAG IN ('CREATE TABLE')
                 EXECUTE FUNCTION hold_up()""",
        )
        made = pool.submit(install.prepare_units, world.stores, world.dataset, NOW)
        wait_until(lambda: count_waiting(world) == 1)
        used = pool.submit(run, world, statement)
        wait_until(lambda: count_waiting(world) == 2)
    assert [unit.begin for unit in made.result()] == [DAY]
    assert used.result() == rows


def test_query_being_planned_while_late_rows_are_sealed(world):
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    run(world, BAR)
    (move_id,) = world.begin(Transition.MERGE)
    # The planner calls gate() after planning the first part, when it has listed the partitions but read no row.
    question = "(SELECT 1 FROM live.market_bars OFFSET 0) UNION ALL (SELECT 1 WHERE NOT gate() OFFSET 0)"
    with ThreadPoolExecutor() as pool, closed_gate(world):
        answer = pool.submit(run, world, question)
        wait_until(lambda: count_waiting(world))
        refusal = pool.submit(lifecycle.run_moves, world.stores, [move_id], NOW, "test", [MoveStep.SEAL]).exception()
    assert answer.result() == 2 * ROWS + 1
    assert isinstance(refusal, errors.CommitConflict)
    assert lifecycle.run_move(world.stores, move_id, NOW, "test").state is State.COMMITTED


@pytest.mark.parametrize(
    ("has_partition", "read"), [(False, "live.market_bars"), (False, "hot.market_bars_late"), (True, "hot.market_bars")]
)
def test_open_reader_delays_the_move_but_no_writer(world, has_partition, read):
    world.insert_day(days_ago(0))
    if has_partition:
        install.prepare_units(world.stores, world.dataset, NOW)
    with ThreadPoolExecutor() as pool, closing(world.stores.hot.connect()) as reader:
        fetch(reader, f"SELECT count(*) FROM {read}")
        move = pool.submit(world.run, Transition.HOT_TO_WARM)
        wait_until(lambda: run(world, "LOCK TABLE hot.market_bars IN ROW EXCLUSIVE MODE NOWAIT") and move.done())
        with pytest.raises(errors.CommitConflict, match=f"pid {reader.get_backend_pid()}"):
            move.result()
    assert [receipt.state for receipt in world.run(Transition.HOT_TO_WARM)] == [State.COMMITTED]
