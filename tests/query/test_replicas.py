"""Queries that read hot rows from a replica return each current row once, even if the replica lags behind a move."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from psycopg2.extensions import make_dsn, parse_dsn
from pydantic import SecretStr

from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago, open_world
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.postgres import EmbeddedPostgres as Server
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.plan.steps import MoveStep
from tiering.query.api import query
from tiering.query.replicas import open_replica
from tiering.settings import Settings
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import Postgres, fetch
from tiering.stores.postgres.standby import find_replicas, last_record_end

EVERYTHING = "SELECT * FROM market_bars ORDER BY ALL"


@pytest.fixture(scope="module")
def replica(stack: Stack) -> Iterator[Server]:
    stack.set_replicas(1)
    yield stack.replicas.list_configured()[0]
    stack.set_replicas(0)


@pytest.fixture
def world(replica: Server, fresh_settings: Settings) -> Iterator[InstalledTable]:
    with open_world(fresh_settings) as opened:
        for days in (0, 30, 900):
            opened.insert_day(days_ago(days))
        install.prepare_units(opened.stores, opened.dataset, NOW)
        yield opened


@contextmanager
def paused(replica: Server) -> Iterator[None]:
    """Pause WAL replay on a replica, which continues to receive WAL."""
    with replica.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("SELECT pg_wal_replay_pause()")

        def is_paused() -> bool:
            cursor.execute("SELECT pg_get_wal_replay_pause_state()")
            return bool(cursor.fetchall()[0][0] == "paused")

        wait_until(is_paused)
        try:
            yield
        finally:
            cursor.execute("SELECT pg_wal_replay_resume()")


def uses_replica(stores: Stores) -> bool:
    with open_replica(stores) as near:
        return near is not None


def rows(world: InstalledTable, *, may_use_replica: bool = True) -> list[dict[str, object]]:
    return list(query(world.stores, EVERYTHING, may_use_replica=may_use_replica).to_pylist())


def test_wal_end_excludes_the_header_of_an_empty_page() -> None:
    assert [last_record_end(position) for position in (8192, 8192 + 24, 16 << 20 | 40, 8192 + 32)] == [
        8192,
        8192,
        16 << 20,
        8224,
    ]


@pytest.mark.slow
def test_pattern_selects_the_readable_replicas(world: InstalledTable) -> None:
    def find(setting):
        url = make_dsn(world.stores.hot.url.get_secret_value(), options=f"-c tiering.replicas={setting}")
        with closing(Postgres(SecretStr(url), "hot")) as primary:
            return [parse_dsn(one.url.get_secret_value())["port"] for one in find_replicas(primary)[0]]

    assert wait_until(lambda: find("rep*:5433")) == ["5433"]
    assert find("region-*") == []


@pytest.mark.slow
def test_replica_serves_queries_in_every_state_of_a_move(
    world: InstalledTable, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    expected = rows(world, may_use_replica=False)
    assert len(expected) == 180
    wait_until(lambda: uses_replica(world.stores), "it has caught up")
    plan = lifecycle.plan_dataset(world.stores, world.dataset, NOW)
    for move_id in lifecycle.begin_moves(world.stores, plan):
        for step in MoveStep:
            lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
            assert rows(world) == expected, step
    assert "falling back to the primary" not in caplog.text


def test_committed_writes_are_visible_although_the_replica_lags(world: InstalledTable, replica: Server) -> None:
    with paused(replica):
        world.insert_day(days_ago(1))
        assert not uses_replica(world.stores)
        assert len(rows(world)) == 240
    wait_until(lambda: uses_replica(world.stores), "it is used again")
    assert len(rows(world)) == 240


@pytest.mark.slow
def test_unit_that_moves_after_the_replica_is_chosen_appears_once(world: InstalledTable, replica: Server) -> None:
    """The replica is paused before the move, while the primary's ledger reflects it."""
    expected = rows(world, may_use_replica=False)

    def chosen() -> Stores | None:
        found, _ = find_replicas(world.stores.hot)
        return (
            replace(world.stores, hot=found[0], is_one_database=False) if found and uses_replica(world.stores) else None
        )

    near = wait_until(chosen)
    assert near is not None
    with closing(near.hot), paused(replica):
        plan = lifecycle.plan_dataset(world.stores, world.dataset, NOW)
        for move_id in lifecycle.begin_moves(world.stores, plan):
            for step in MoveStep:
                lifecycle.run_moves(world.stores, [move_id], NOW, "test", [step])
                assert query(near, EVERYTHING).to_pylist() == expected, step
        with near.hot.transaction("inspect", "replica", read_only=True) as connection:
            assert fetch(connection, "SELECT pg_is_in_recovery()") == [(True,)]


@pytest.mark.slow
def test_query_survives_a_replica_failure(world: InstalledTable, stack: Stack) -> None:
    expected = rows(world)
    stack.kill("replica-1")
    assert rows(world) == expected
    stack.up()
    wait_until(lambda: uses_replica(world.stores))
    assert rows(world) == expected
