"""An update is interrupted before each of its changes, and still equals the twin's UPDATE."""

from itertools import count

import pytest

from tests.corrections.orders import list_commands
from tests.suites.history.kill import count_changes, run_killed, run_overtaken
from tests.suites.history.model import Violation
from tests.suites.history.world import time_of
from tests.suites.twin import operations as op
from tests.suites.twin.pair import Failed
from tests.suites.twin.queries import compare_all_rows
from tests.suites.twin.run import open_pair
from tests.suites.twin.world import open_world
from tests.support.seeds import choose_seed
from tests.support.stale_reads import query_site_as_stored

pytestmark = pytest.mark.slow

STRIDE = 3
"""A run tries every third change, beginning at one that the seed chooses."""
COLD = 0
WARM = 1


def open_filled_pair(world, databases, layout=""):
    """Each old day has late rows, and `c0` is a counter."""
    pair = open_pair(world, op.Table(databases, "text", ("integer", "text"), layout=layout))
    steps = [op.Write("upsert", day, tuple(op.SLOTS), seed=day) for day in (COLD, WARM, op.YOUNG_DAY)]
    steps += [op.Move("hot-to-warm", WARM), op.Move("warm-to-cold", COLD)]
    steps += [op.Write("upsert", day, (0, 1), seed=9) for day in (COLD, WARM)]
    for step in steps:
        pair.step(step)
    pair.command("update", pair.name, "--set", "c0 = 0", "--where", "true")
    world.execute("UPDATE twin SET c0 = 0")
    return pair


def increment(pair, reason, where="true"):
    return "update", pair.name, "--set", "c0 = c0 + 1", "--where", where, "--reason", str(reason), "--json"


@pytest.mark.parametrize(("databases", "layout"), [(1, "rows"), (2, "")])
def test_each_row_changes_once_wherever_the_command_is_killed(servers, databases, layout):
    with open_world(servers, databases) as world:
        pair = open_filled_pair(world, databases, layout)
        for change in count(1 + choose_seed() % STRIDE, STRIDE):
            if run_killed(world, increment(pair, change), change):
                break
            again = world.tiering(*increment(pair, change))
            assert again.code == 0 or "has already made the same change" in again.err, again.err
            world.execute("UPDATE twin SET c0 = c0 + 1")
            compare_all_rows(pair, f"the table after a kill at {change}")
        assert change > 30
        world.execute("UPDATE twin SET c0 = c0 + 1")
        pair.step(op.UntierAll())


def test_a_late_write_at_any_moment_keeps_both_changes(servers):
    """The write sets another column, so the late row takes its counter from the copy that it meets."""
    with open_world(servers, 1) as world:
        pair = open_filled_pair(world, 1)
        where = pair.in_range(time_of(WARM), time_of(WARM + 1))
        upsert = f"""INSERT INTO {{}} (symbol, ts, n, c1) VALUES ('AA', '{time_of(WARM)}', 'B', $1)
                     ON CONFLICT (symbol, ts, n) DO UPDATE SET c1 = excluded.c1"""
        pair.step(op.Move("merge", WARM))
        change_count = count_changes(world, increment(pair, "first", where))
        world.execute(f"UPDATE twin SET c0 = c0 + 1 WHERE {where}")
        for change in range(1, change_count + 1):
            pair.step(op.Move("merge", WARM))

            def write(value=str(change)):
                for table in (pair.hot, "twin"):
                    world.execute(upsert.format(table), value)

            ran = run_overtaken(world, increment(pair, change, where), change, write)

            assert (ran.code, ran.json.get("row_count")) == (0, len(op.SLOTS)), ran.err
            world.execute(f"UPDATE twin SET c0 = c0 + 1 WHERE {where}")
            compare_all_rows(pair, f"the table after a write at {change}")


def test_an_update_does_not_continue_after_the_hot_database_has_lost_its_trash(servers):
    with open_world(servers, 2) as world:
        pair = open_filled_pair(world, 2)
        change_count = count_changes(world, increment(pair, "first"))
        world.execute("UPDATE twin SET c0 = c0 + 1")
        world.back_up_postgres()
        assert run_killed(world, increment(pair, "second"), change_count * 3 // 4) is None
        assert list_remedies(pair), "the update is unfinished"
        world.restore_postgres(["hot"])
        pair.command("reconcile")

        with pytest.raises(Failed, match="the stores were reconciled"):
            pair.command(*increment(pair, "second"))
        with pytest.raises(Failed, match="repeating this update no longer exist"):
            pair.command("undo", "--update", pair.last_update_number())
        with pytest.raises(Failed, match="is applied only in part"):
            pair.command(*increment(pair, "second"))

        with pytest.raises(Failed, match="has not restored all rows"):
            pair.command("query", f"SELECT max(c0) FROM {pair.name}")
        assert query_site_as_stored(world.site, f"SELECT max(c0) FROM {pair.name}") == [(2,)]
        assert pair.command(*increment(pair, "another one", "c0 = 1"))["row_count"]


def test_an_update_that_was_killed_before_its_first_row_is_undone_and_repeated_after_a_restore(servers):
    with open_world(servers, 1) as world:
        pair = open_filled_pair(world, 1)
        begun = "SELECT FROM tiering.audit WHERE action = 'update' AND details ->> 'reason' = 'killed'"
        for change in count(1):
            assert run_killed(world, increment(pair, "killed"), change) is None
            if world.fetch(begun):
                break
        pair.backup()
        pair.command(*increment(pair, "killed"))
        pair.restore(is_compared=False)  # no read succeeds while the update is unfinished

        pair.command("undo", "--update", pair.last_update_number())
        pair.command(*increment(pair, "killed"))

        world.execute("UPDATE twin SET c0 = c0 + 1")
        compare_all_rows(pair, "the table after the repeated update")


def list_remedies(pair):
    return [work["remedy"] for dataset in pair.command("status")["datasets"] for work in dataset["unfinished"]]


def test_an_update_is_unfinished_again_after_a_restore(servers):
    with open_world(servers, 1) as world:
        pair = open_filled_pair(world, 1)
        change_count = count_changes(world, increment(pair, "first"))
        world.execute("UPDATE twin SET c0 = c0 + 1")
        assert run_killed(world, increment(pair, "second"), change_count - 8) is None
        pair.backup()
        pair.command(*increment(pair, "second"))
        assert list_remedies(pair) == []

        pair.restore(is_compared=False)

        [remedy] = list_remedies(pair)
        pair.command(*list_commands(remedy)[0])
        assert list_remedies(pair) == []
        compare_all_rows(pair, "the table after the abandoned update")


def test_an_update_that_is_applied_twice_is_noticed(servers):
    with open_world(servers, 1) as world:
        pair = open_filled_pair(world, 1)
        pair.step(op.Move("merge", WARM))
        pair.command(*increment(pair, "unknown to the twin", pair.in_range(time_of(COLD), time_of(COLD + 1))))

        with pytest.raises(Violation, match="the table after an update differs"):
            pair.step(op.Update(WARM, WARM, seed=1))
