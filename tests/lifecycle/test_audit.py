"""The audit chain on a real server: it covers every writer, and tampering is detected."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import tiering.sql
from tests.lifecycle.few_datasets import TWO, on, prepared_bars
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tiering import errors
from tiering.lifecycle.compliance.audit import anchor_head, check_chain
from tiering.stores.ledger.units import append_audit
from tiering.stores.postgres.connection import execute, fetch, fetch_one

WRITER = """
import sys, psycopg2
connection = psycopg2.connect(sys.stdin.readline().strip())
print("ready", flush=True)
number = 0
while True:
    with connection, connection.cursor() as cursor:
        values = "('killed', 'write', '%d')" % number
        cursor.execute("INSERT INTO tiering.audit (actor, action, dataset) VALUES " + values)
    number += 1
    print(number, flush=True)
"""


def write_six_rows(world: InstalledTable) -> None:
    write(world, 6)


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request, write_six_rows) as opened:
        yield opened


def write(world: InstalledTable, count: int, actor: str = "test") -> None:
    for number in range(count):
        with world.stores.warm.transaction("write", "audit") as connection:
            append_audit(connection, actor, "look", "market_bars", NOW, {"number": number, "text": 'ü "quoted" \\'})


def tamper(world: InstalledTable, *statements: str) -> None:
    """Change rows with all triggers disabled, as only a superuser can."""
    with world.stores.warm.transaction("tamper", "audit") as connection:
        execute(connection, "SET LOCAL session_replication_role = replica")
        for statement in statements:
            execute(connection, statement)


def found(world: InstalledTable) -> list[str]:
    return [finding.subject for finding in check_chain(world.stores)]


def test_moves_are_recorded_in_an_intact_chain(world: InstalledTable) -> None:
    for days in (30, 900):
        world.insert_day(days_ago(days))
    world.run()
    world.run()
    with world.stores.warm.transaction("count", "audit") as connection:
        rows = fetch_one(
            connection,
            "SELECT count(*), count(position) FROM tiering.audit LEFT JOIN tiering.audit_chain USING (audit_id)",
        )
    assert rows is not None
    assert rows[0] == rows[1] > 6
    assert anchor_head(world.stores, NOW) == anchor_head(world.stores, NOW)
    assert found(world) == []


def test_edited_row_is_detected(world: InstalledTable) -> None:
    tamper(world, "UPDATE tiering.audit SET actor = 'nobody' WHERE audit_id = 3")
    assert found(world)[0] == "audit row 3"


def test_row_deleted_in_the_middle_is_detected(world: InstalledTable) -> None:
    tamper(world, "DELETE FROM tiering.audit WHERE audit_id = 3")
    assert found(world) == ["audit row 3"]
    tamper(world, "DELETE FROM tiering.audit_chain WHERE audit_id = 3")
    assert found(world)[0] == "audit link 3"


def test_swapped_rows_are_detected(world: InstalledTable) -> None:
    tamper(
        world,
        """UPDATE tiering.audit SET details = CASE audit_id WHEN 3 THEN (SELECT details FROM tiering.audit WHERE
           audit_id = 4) ELSE (SELECT details FROM tiering.audit WHERE audit_id = 3) END WHERE audit_id IN (3, 4)""",
    )
    assert found(world)[0] == "audit row 3"


def test_row_inserted_without_the_trigger_is_detected(world: InstalledTable) -> None:
    tamper(world, "INSERT INTO tiering.audit (actor, action, dataset) VALUES ('nobody', 'look', 'x')")
    assert found(world) == ["audit row 8"]


@on(TWO)  # whose lake has Object Lock
def test_truncation_is_detected_by_the_anchors(world: InstalledTable) -> None:
    anchor_head(world.stores, NOW)
    write(world, 2)
    anchor_head(world.stores, NOW)
    tamper(world, "DELETE FROM tiering.audit WHERE audit_id > 5", "DELETE FROM tiering.audit_chain WHERE position > 5")
    assert found(world) == ["audit link 6"]
    write(world, 5)  # the chain grows past the anchors again, with other rows
    assert "rewritten" in check_chain(world.stores)[0].text


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE tiering.audit SET actor = ''",
        "DELETE FROM tiering.audit",
        "TRUNCATE tiering.audit",
        "UPDATE tiering.audit_chain SET hash = ''",
        "DELETE FROM tiering.audit_chain",
        "TRUNCATE tiering.audit_chain",
        "INSERT INTO tiering.audit_chain VALUES (99, 99, '')",
    ],
)
def test_sql_statements_cannot_change_the_trail_or_the_chain(world: InstalledTable, statement: str) -> None:
    with pytest.raises(errors.AccessDenied), world.stores.warm.transaction("try", "audit") as connection:
        execute(connection, statement)
    assert found(world) == []


@pytest.mark.slow
def test_eight_concurrent_writers_make_one_chain(world: InstalledTable) -> None:
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: write(world, 40, f"writer {name}"), range(8)))
    with world.stores.warm.transaction("count", "audit") as connection:
        assert fetch(connection, "SELECT count(*), max(position) FROM tiering.audit_chain") == [(327, 327)]
    assert found(world) == []


@pytest.mark.slow
def test_writers_that_hold_other_locks_do_not_deadlock(world: InstalledTable) -> None:
    """Commits that hold the publish lock or the hold table, as export and expire do, in either order."""
    publish = "SELECT pg_advisory_xact_lock(hashtextextended('tiering.publish.market_bars', 0))"
    share = "LOCK TABLE tiering.hold IN SHARE MODE"

    def many(statements: tuple[str, ...]) -> None:
        for _ in range(25):
            with world.stores.warm.transaction("write", "audit", lock_timeout_ms=20_000) as connection:
                append_audit(connection, "first", "look", "market_bars", None, {})
                for statement in statements:
                    execute(connection, statement)
                append_audit(connection, "last", "look", "market_bars", None, {})

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(many, [(publish,), (share,), (publish, share), (publish, share)]))
    assert found(world) == []


def test_a_rolled_back_row_leaves_no_gap(world: InstalledTable) -> None:
    with suppress(ZeroDivisionError), world.stores.warm.transaction("write", "audit") as connection:
        append_audit(connection, "test", "look", "market_bars", None, {})
        execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")
        raise ZeroDivisionError
    write(world, 1)
    assert found(world) == []


@pytest.mark.slow
def test_writers_killed_at_commit_leave_complete_links(world: InstalledTable) -> None:
    for _ in range(3):
        writers = []
        for _ in range(3):
            writer = subprocess.Popen(
                [sys.executable, "-c", WRITER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            assert writer.stdin is not None
            writer.stdin.write(world.settings.warm_pg_url.get_secret_value() + "\n")
            writer.stdin.flush()
            writers.append(writer)
        for writer in writers:
            assert writer.stdout is not None
            while writer.stdout.readline().strip() != "20":
                pass
            os.kill(writer.pid, signal.SIGKILL)
            writer.wait()
    write(world, 1)
    assert found(world) == []


@pytest.mark.slow
def test_ledger_that_predates_the_chain_is_adopted(world: InstalledTable) -> None:
    tamper(
        world,
        "DROP TRIGGER audit_is_linked ON tiering.audit",
        "DROP TABLE tiering.audit_chain",
        "INSERT INTO tiering.audit (actor, action, dataset) VALUES ('old', 'look', 'x')",
    )
    done = threading.Barrier(2)

    def upgrade() -> None:
        done.wait()
        with world.stores.warm.transaction("install", "ledger") as connection:
            execute(connection, "SELECT pg_advisory_xact_lock(hashtextextended('tiering.install', 0))")
            execute(connection, tiering.sql.read("ledger"))

    with ThreadPoolExecutor(2) as pool:
        for result in [pool.submit(upgrade), pool.submit(upgrade)]:
            result.result()
    write(world, 2)
    assert found(world) == []
    with world.stores.warm.transaction("count", "audit") as connection:
        assert fetch(connection, "SELECT count(*), max(position) FROM tiering.audit_chain") == [(10, 10)]


@pytest.mark.slow
def test_hashes_do_not_depend_on_session_settings(world: InstalledTable) -> None:
    """A session's time zone and date style change the text of a timestamp, but must not change the hash."""
    with world.stores.warm.transaction("write", "audit") as connection:
        execute(connection, "SET LOCAL TimeZone = 'Asia/Shanghai'; SET LOCAL DateStyle = 'German'")
        append_audit(connection, "abroad", "look", "market_bars", days_ago(3), {"n": 1.5})
    assert found(world) == []
