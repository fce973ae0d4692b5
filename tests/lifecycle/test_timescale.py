"""The lifecycle of units with TimescaleDB as the warm tier.

Runs only if the PostgreSQL server has the extension. The WebAssembly build cannot run a move, because it has a single
connection and no COPY FROM.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.setups.table_dataset import InstalledTable, days_ago, open_world
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import run_sweep
from tiering.model import State, Tier, Transition
from tiering.policy.spans import add_span
from tiering.query.api import query
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import Postgres, execute, fetch

pytestmark = pytest.mark.slow


@pytest.fixture(params=["one database", "two databases"])
def world(request: pytest.FixtureRequest, native_timescale: None) -> Iterator[InstalledTable]:
    name = "fresh_settings" if request.param == "one database" else "fresh_two_database_settings"
    settings = request.getfixturevalue(name)
    warm = Postgres(settings.warm_pg_url, "warm PostgreSQL")
    with warm.transaction("create", "the extension") as connection:
        execute(connection, "CREATE EXTENSION timescaledb")
    warm.close()
    with open_world(settings) as opened:
        yield opened


def chunks(world: InstalledTable) -> list[tuple[str, bool]]:
    """List the warm tier's chunks and whether they are columnstore."""
    with world.stores.warm.transaction("list", "chunks") as connection:
        found = fetch(
            connection,
            """SELECT chunk_schema || '.' || chunk_name, is_compressed FROM timescaledb_information.chunks
               WHERE hypertable_schema = 'warm' AND hypertable_name = %s ORDER BY 1""",
            (world.dataset.name,),
        )
    return [(name, packed) for name, packed in found]


def test_a_unit_is_handed_over_compressed_merged_and_compressed_again(world: InstalledTable) -> None:
    day = days_ago(30)
    world.insert_day(day, minutes=1440)
    world.insert_day(days_ago(0))
    rows = world.rows()
    assert [r.state for r in world.run(Transition.HOT_TO_WARM)] == [State.COMMITTED]
    (record,) = world.stores.ledger.units(world.dataset.name)
    assert chunks(world) == [(record.location, False)]
    assert world.rows() == rows

    (packed,) = world.run(Transition.COMPRESS)
    assert packed.state is State.COMMITTED
    assert chunks(world) == [(record.location, True)]
    assert world.rows() == rows
    print(
        f"before {packed.bytes_before} after {packed.bytes_after} ratio {packed.bytes_after / packed.bytes_before:.3f}"
    )
    assert packed.bytes_after <= 0.30 * packed.bytes_before

    assert world.insert_day(day, symbols=1, minutes=1, source="late") == 1
    assert len(world.rows()) == len(rows) + 1, "a late row is seen before it is merged"
    assert [r.state for r in world.run(Transition.MERGE)] == [State.COMMITTED]
    assert [packed for _, packed in chunks(world)] == [False]
    assert len(world.rows()) == len(rows) + 1
    assert [r.state for r in world.run(Transition.COMPRESS)] == [State.COMMITTED]
    assert len(world.rows()) == len(rows) + 1
    assert world.run() == []
    found = run_fsck(world.stores, world.now, deep=True).findings
    assert [f for f in found if "market_bars" in f.subject] == []


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_unit_goes_cold_in_one_transaction_and_can_be_undone_until_the_sweep(
    world: InstalledTable, is_packed: bool
) -> None:
    day = days_ago(30)
    world.insert_day(day)
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    if is_packed:
        world.run(Transition.COMPRESS)
    rows = world.rows()
    later = add_span(world.now, world.dataset.policy.warm_to_cold)
    world.insert_day(later.replace(hour=0))
    rows = world.rows()
    receipts = world.run(Transition.WARM_TO_COLD, at=later)
    assert [(r.state, r.row_count) for r in receipts] == [(State.COMMITTED, 60)]
    assert chunks(world) == []
    assert world.rows() == rows
    with world.stores.warm.transaction("look", "trash") as connection:
        waiting = [t.location for t in world.stores.ledger.trash(world.dataset.name) if t.store == "warm"]
        assert [fetch(connection, f"SELECT count(*) FROM {location}") for location in waiting[-1:]] == [[(60,)]]

    over = add_span(later, world.stores.policies.undo_window).replace(minute=1)
    run_sweep(world.stores, over, "test")
    with world.stores.warm.transaction("look", "trash") as connection:
        assert not any(partitions.relation_exists(connection, location) for location in waiting)
    assert world.rows() == rows


def test_failed_commit_leaves_the_chunk_sealed_in_place(world: InstalledTable) -> None:
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.COMPRESS)
    later = add_span(world.now, world.dataset.policy.warm_to_cold)
    world.insert_day(later.replace(hour=0))
    rows = world.rows()
    before = chunks(world)

    plan = lifecycle.plan_dataset(world.stores, world.dataset, later, [Transition.WARM_TO_COLD])
    (move_id,) = lifecycle.begin_moves(world.stores, plan)
    for step in (MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY, MoveStep.VERIFY):
        lifecycle.run_moves(world.stores, [move_id], later, "test", [step])
    with world.stores.warm.transaction("forbid", "the last statement of the commit") as connection:
        execute(connection, "ALTER TABLE tiering.audit ADD CONSTRAINT no CHECK (action <> 'warm-to-cold') NOT VALID")
    with pytest.raises(errors.TieringError, match="violates check constraint"):
        lifecycle.run_moves(world.stores, [move_id], later, "test", [MoveStep.COMMIT])
    assert chunks(world) == before
    assert world.rows() == rows
    with (
        pytest.raises(errors.TieringError, match="is sealed"),
        world.stores.warm.transaction("write", "a sealed chunk") as connection,
    ):
        execute(connection, f"INSERT INTO {before[0][0]} SELECT * FROM {before[0][0]} LIMIT 1")

    with world.stores.warm.transaction("allow", "the commit") as connection:
        execute(connection, "ALTER TABLE tiering.audit DROP CONSTRAINT no")
    lifecycle.run_moves(world.stores, [move_id], later, "test", [MoveStep.COMMIT])
    assert chunks(world) == []
    assert world.rows() == rows


def test_compressed_unit_expires_from_the_warm_tier(world: InstalledTable) -> None:
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.COMPRESS)
    later = add_span(world.now, world.dataset.policy.retention)
    world.insert_day(later.replace(hour=0))
    world.run(Transition.EXPIRE, at=later)
    assert chunks(world) == []
    tiers = {r.unit.begin: r.tier for r in world.stores.ledger.units(world.dataset.name)}
    assert tiers[days_ago(30)] is Tier.EXPIRED


def test_move_resumes_after_a_crash_between_compression_and_the_ledger_update(world: InstalledTable) -> None:
    world.insert_day(days_ago(30))
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    rows = world.rows()
    (record,) = world.stores.ledger.units(world.dataset.name)
    with world.stores.warm.transaction("pack", "and crash") as connection:
        world.stores.warm_tables.compress(connection, world.dataset, record, record.unit, ())
    assert [packed for _, packed in chunks(world)] == [True]
    assert [r.state for r in world.run(Transition.COMPRESS)] == [State.COMMITTED]
    assert world.rows() == rows


def test_partition_created_before_its_rows_becomes_a_readable_chunk(world: InstalledTable) -> None:
    install.prepare_units(world.stores, world.dataset, days_ago(30))
    rows = world.insert_day(days_ago(30)) + world.insert_day(days_ago(0))
    for transition in (Transition.HOT_TO_WARM, Transition.COMPRESS):
        world.run(transition)
        assert [is_packed for _, is_packed in chunks(world)] == [transition is Transition.COMPRESS]
        assert query(world.stores, "SELECT ts FROM market_bars").num_rows == rows
