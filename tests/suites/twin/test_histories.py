"""One short random history of each form, every history that once failed, and differences that must be noticed."""

import pytest

from tests.suites.history.model import Violation
from tests.suites.twin import operations as op
from tests.suites.twin.columns import TYPES
from tests.suites.twin.draw import FORMS, draw_history
from tests.suites.twin.kept import KEPT
from tests.suites.twin.run import open_pair, run_history
from tests.suites.twin.world import SETTINGS, open_world
from tests.support.seeds import choose_seed
from tests.support.servers.azurite import skip_without_azurite


def check(history, servers):
    outcome = run_history(history, servers, print)
    if outcome.violation:
        raise outcome.violation
    return outcome.counts


@pytest.mark.parametrize("form", [*FORMS[:2], *(pytest.param(form, marks=pytest.mark.slow) for form in FORMS[2:])])
def test_a_short_random_history(form, servers):
    if form == "azure":
        skip_without_azurite()
    counts = check(draw_history(form, choose_seed(), reads=72), servers)
    tiers = {name.rpartition(", ")[2] for name in counts if name.startswith("compared")}
    if form in ("directory", "azure"):
        assert "cold" in tiers
    elif form == "in-place":
        assert counts["units: exported in place"]
        assert "cold" in tiers
    else:
        assert tiers >= {"warm", "cold"}


@pytest.mark.slow
def test_a_table_returns_after_a_migration_a_repeated_import_and_a_cascade(servers):
    setup = op.Table(1, "text", ("integer",), layout="rows", on_delete="CASCADE")
    steps = [op.Write("upsert", day, tuple(op.SLOTS), seed=1) for day in (0, 1, 3, op.YOUNG_DAY)]
    steps += [op.Move("hot-to-warm", 1), op.Move("warm-to-cold", 0, by_flow=True), op.Migrate("using", 1)]
    steps += [op.Reimport(1, 2), op.DeleteReferenced("HK")]
    counts = check(op.History(setup, tuple(steps)), servers)
    assert counts["noticed: using"] == counts["units: warm-to-cold"] == counts["compared: untiered rows, hot"] == 1
    assert counts["flows: warm-to-cold"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("form", ["rows", "documents"])
def test_a_random_history_with_rows_that_wait(form, servers):
    history = draw_history(form, choose_seed() * 4, reads=48)
    assert history.world.has_move_when
    assert check(history, servers)["did: reopen"]


@pytest.mark.slow
def test_the_postgres_engine_reads_and_deletes_every_type(servers):
    steps = [op.Write("upsert", day, tuple(op.SLOTS), seed=day) for day in (0, 1, 3, op.YOUNG_DAY)]
    steps += [op.Move("hot-to-warm", 1), op.Move("warm-to-cold", 0), op.Write("upsert", 0, tuple(op.SLOTS)[:2], seed=9)]
    steps += [op.Read("query postgres", 0, 3, seed) for seed in range(6)]
    steps += [op.Delete("command", 0, 3, seed) for seed in range(2)]
    counts = check(op.History(op.Table(1, "text", tuple(TYPES), is_extreme=True), tuple(steps)), servers)
    assert counts["compared: query postgres, cold"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "setup",
    [
        op.Table(2, "text", ("integer",), layout="partitions", time="date"),
        op.Table(1, "text", ("integer",), layout="rows", time="uuid7"),
        op.Collection(1),
    ],
)
def test_queries_of_recent_rows_see_late_rows(setup, servers):
    steps = [op.Write("upsert", day, tuple(op.SLOTS)[:8], seed=day) for day in (0, 1, 2, op.YOUNG_DAY)]
    steps += [op.Move("hot-to-warm", 2), op.Move("warm-to-cold", 1)]
    steps += [op.Write("upsert", day, (4, 5, 10), seed=9) for day in (0, 2)]
    first_seed = choose_seed()
    steps += [op.Read("query recent", number % 3, 2, first_seed + number) for number in range(16)]
    assert check(op.History(setup, tuple(steps)), servers)["compared: query recent, cold"]


@pytest.mark.slow
def test_long_values_give_the_same_answers(servers):
    steps = [op.Write("upsert", day, tuple(op.SLOTS), seed=day) for day in (0, 1, op.YOUNG_DAY)]
    steps += [op.Move("hot-to-warm", 1), op.Move("warm-to-cold", 0), op.Write("upsert", 0, tuple(op.SLOTS)[:2], seed=9)]
    steps += [op.Move("hot-to-warm", 1)]
    steps += [op.Read(reader, 0, 1, 0) for reader in ("query rows", "query postgres", "read arrow")]
    setup = op.Table(2, "text", ("text", "bytea", "jsonb"), long_bytes=1 << 20)
    assert check(op.History(setup, tuple(steps)), servers)["compared: query postgres, cold"]


@pytest.mark.slow
@pytest.mark.parametrize("name", KEPT)
def test_a_history_that_was_saved_as_a_regression_test_passes(name, servers):
    assert not check(KEPT[name], servers)["skipped"]


@pytest.mark.slow
@pytest.mark.parametrize("time", ["timestamp", "epoch_millis"])
def test_a_buffered_write_invalidates_a_cached_row_whatever_its_time(time, servers):
    reads = [op.Read("read_row", 0, 0, seed) for seed in range(6)]
    steps = [step for seed in (1, 2) for step in (op.Write("analytical", 0, tuple(op.SLOTS), seed), *reads)]
    check(op.History(op.Table(1, "text", ("text", "integer"), layout="partitions", time=time), tuple(steps)), servers)


@pytest.mark.slow
def test_a_dropped_table_returns_under_every_setting_and_a_changed_partition_is_noticed(servers):
    types = ("enum", "double", "interval", "bytea")
    with open_world(servers, 2) as world:
        pair = open_pair(world, op.Table(2, "text", types, layout="partitions", settings=tuple(SETTINGS)))
        steps = [op.Write("upsert", day, tuple(op.SLOTS), seed=day) for day in (0, 2, op.YOUNG_DAY)]
        steps += [op.Move("hot-to-warm", 2), op.Move("warm-to-cold", 0)]
        for operation in (*steps, op.DropTable(True, "--keep-rows", 1), op.UntierAll()):
            pair.step(operation)
        assert pair.counts["noticed: replaced table"] == 1
        world.execute('ALTER TABLE "Shop"."Day 0" SET (fillfactor = 50)')
        with pytest.raises(Violation, match="schema dump differs"):
            pair.step(op.UntierAll())


def lose_rows(pair):
    pair.world.execute("DELETE FROM twin WHERE ts <> '2020-01-01 12:00:01+00'")


def lose_documents(pair):
    pair.twin.delete_many({"symbol": "AA"})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "plant"),
    [
        (op.Table(1, "text", ("numeric", "jsonb")), lose_rows),
        (op.Table(1, "text", ("numeric", "jsonb"), cold_rows="read"), lose_rows),
        (op.Collection(1), lose_documents),
    ],
)
def test_every_reader_notices_a_planted_difference(setup, plant, servers):
    with open_world(servers, setup.databases) as world:
        pair = open_pair(world, setup)
        for day in (0, op.YOUNG_DAY):
            pair.step(op.Write("upsert", day, tuple(op.SLOTS), seed=1))
        for operation in (op.Move("hot-to-warm", 0), op.Move("warm-to-cold", 0), op.Rehydrate(0)):
            pair.step(operation)
        plant(pair)
        for reader in pair.readers:
            with pytest.raises(Violation, match=rf"^{reader}( to \S+)? differs"):  # noqa: PT012 - a filter may hide it
                for seed in range(10):
                    pair.step(op.Read(reader, 0, 0, seed))
