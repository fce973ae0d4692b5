"""PostgreSQL replicas are added and removed by CPU use, within the policy's limits. This file has its own server."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg2
import pytest
from psycopg2 import sql
from pydantic import SecretStr

from tests.support.commands import Run, document, environment, run  # noqa: F401 - a fixture
from tests.support.setups.table_dataset import POLICIES
from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.postgres import EmbeddedPostgres
from tiering.model.scaling import Action
from tiering.scaling import api as scaling
from tiering.scaling.postgres import HISTORY_NAME, CpuReading, PostgresStore, cpu_use
from tiering.settings import Settings

NOW = datetime(2026, 12, 22, 9, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
Want = Callable[[str], Settings]


@pytest.fixture(scope="module")
def running(stack_directory: Path) -> Iterator[Stack]:
    with Stack(stack_directory / "scaled-postgres", services={"postgres"}) as stack:
        yield stack


@pytest.fixture
def want(running: Stack, settings: Settings, tmp_path: Path) -> Iterator[Want]:
    """Write a policy file with a scaling section. There are no replicas before or after the test."""

    def write(body: str) -> Settings:
        file = tmp_path / "own.yaml"
        section = f"\nauto_scaling: {{postgresql_replicas: {body}}}\n" if body else ""
        file.write_text(POLICIES.read_text() + section)
        url = SecretStr(running.postgres.url("trading"))
        return settings.model_copy(update={"policies": file, "hot_pg_url": url, "warm_pg_url": url})

    yield write
    running.set_replicas(0)
    (running.directory / HISTORY_NAME).unlink(missing_ok=True)


def slots(stack: Stack) -> int:
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_replication_slots")
        return int(cursor.fetchall()[0][0])


@contextmanager
def busy(server: EmbeddedPostgres) -> Iterator[None]:
    """Keep a server's CPU busy."""
    with server.connect("postgres") as connection:

        def count() -> None:
            with pytest.raises(psycopg2.errors.QueryCanceled), connection.cursor() as cursor:
                cursor.execute("SELECT sum(n) FROM generate_series(1, 1e12) n")

        counter = threading.Thread(target=count)
        counter.start()
        try:
            yield
        finally:
            connection.cancel()
            counter.join()


@pytest.mark.slow
def test_no_autoscaling_without_a_policy(running: Stack, want: Want) -> None:
    settings = want("")
    found = scaling.autoscale_once(PostgresStore(settings), NOW)
    assert (found.nodes, found.is_automatic, found.decision.action) == (0, False, Action.STAY)
    assert "auto_scaling.postgresql_replicas" in found.decision.reason
    assert [one.reader for one in found.use] == ["postgres"]
    assert scaling.scale_to(PostgresStore(settings), 1, NOW) == 0
    assert [one.reader for one in scaling.inspect_store(PostgresStore(settings), NOW).use] == ["replica-1", "postgres"]
    assert scaling.scale_to(PostgresStore(settings), 0, NOW) == 1
    assert slots(running) == 0
    with pytest.raises(errors.BadArgument, match="0 to 5"):
        scaling.scale_to(PostgresStore(settings), 6, NOW)


def test_policy_limits_are_enforced(running: Stack, want: Want) -> None:
    settings = want("{min_nodes: 2, max_nodes: 3}")
    assert scaling.inspect_store(PostgresStore(settings), NOW).decision.nodes == 2
    assert running.replicas.count == 0, "inspecting changes nothing"
    scaling.autoscale_once(PostgresStore(settings), NOW)
    assert (running.replicas.count, slots(running)) == (2, 2)
    for number in (1, 4):
        with pytest.raises(errors.BadArgument, match="2 to 3"):
            scaling.scale_to(PostgresStore(settings), number, NOW)
    running.kill("replica-2")
    assert scaling.autoscale_once(PostgresStore(settings), NOW + MINUTE).decision.action is Action.STAY
    assert running.replicas.are_settled(), "the next step restarts a dead replica"

    settings = want("{max_nodes: 1}")
    assert scaling.inspect_store(PostgresStore(settings), NOW + 2 * MINUTE).decision.action is Action.STAY, (
        "the cooldown applies"
    )
    assert scaling.autoscale_once(PostgresStore(settings), NOW + 40 * MINUTE).decision.action is Action.IN
    assert (running.replicas.count, slots(running)) == (1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["replica", "primary"])
def test_busy_readers_add_a_replica(running: Stack, want: Want, server: str) -> None:
    share = 0.1 / (os.cpu_count() or 1)
    settings = want(f"{{scale_out: {share}, scale_in: {share / 10}}}")
    scaling.autoscale_once(PostgresStore(settings), NOW)
    (replica,) = running.replicas.list_configured()
    decisions = []
    with busy(replica if server == "replica" else running.postgres):
        for minute in range(1, 8):
            decisions.append(scaling.autoscale_once(PostgresStore(settings), NOW + minute * MINUTE).decision)
            if decisions[-1].action is Action.OUT:
                break
    assert [one.action for one in decisions] == [Action.STAY] * 4 + [Action.OUT], decisions
    assert running.replicas.count == 2


def test_cpu_use_is_relative_to_all_cores() -> None:
    earlier = CpuReading(100.0, {"replica-1 7/a": 5.0, "replica-2 8/b": 1.0})
    later = CpuReading(110.0, {"replica-1 7/a": 15.0, "replica-2 8/b": 0.5})
    assert [(one.reader, one.used) for one in cpu_use(earlier, later, 4)] == [
        ("replica-1", 0.25),
        ("replica-2", 0.0),
    ]


def test_external_postgresql_is_unsupported(running: Stack, want: Want) -> None:
    """A user who may not read the data directory setting cannot own a local stack."""
    settings = want("{}")
    with running.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(sql.SQL("CREATE ROLE guest LOGIN PASSWORD {}").format(sql.Literal("guest")))
    port = running.state.port("postgres")
    theirs = SecretStr(f"postgresql://guest:guest@127.0.0.1:{port}/trading")
    with pytest.raises(errors.Unsupported, match="embedded stack"):
        scaling.inspect_store(PostgresStore(settings.model_copy(update={"hot_pg_url": theirs})), NOW)


@pytest.mark.slow
def test_the_scale_command_plans_and_applies_a_number_of_replicas(
    running: Stack,
    want: Want,
    run: Run,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in environment(want("")).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TIERING_POLICIES", str(want("").policies))
    assert run("scale", "plan", "--json").returncode == 2, "neither Redis nor replicas are configured"
    want("{}")
    result = document(run("scale", "plan", "--json"))["postgresql"]
    assert (result["nodes"], result["decision"]["action"], result["decision"]["nodes"]) == (0, "out", 1)
    assert "TIERING_REDIS_URL" in run("scale", "apply").stderr
    assert running.replicas.count == 1
    assert "replica-1" in run("scale", "show").stdout
    assert document(run("scale", "apply", "--replicas", "2", "--json")) == {"postgresql": {"before": 1, "nodes": 2}}
    assert run("scale", "apply", "--replicas", "0").returncode == 2
    assert run("scale", "apply", "--replicas", "1").returncode == 0
    assert slots(running) == 1
