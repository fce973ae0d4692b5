"""Store failures during a move: each raises an error with operation, subject and remedy, and no data is lost."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg2
import pytest
from pydantic import SecretStr

from tests.lifecycle.few_datasets import open_bars, prepared_bars
from tests.lifecycle.store_failures import assert_clear, with_settings
from tests.support.fakes import Tripwire, wired
from tests.support.servers.faulty_proxy import Fault, FaultyProxy, http_answer
from tests.support.setups.installation import OMIT_COLD_ROWS
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request) as opened:
        yield opened


def begin(world: InstalledTable, transition: Transition = Transition.HOT_TO_WARM) -> int:
    install.prepare_units(world.stores, world.dataset, world.now)
    plan = lifecycle.plan_dataset(world.stores, world.dataset, world.now, [transition])
    (move_id,) = lifecycle.begin_moves(world.stores, plan)
    return move_id


def begin_cold(world: InstalledTable) -> tuple[int, list[tuple[object, ...]]]:
    """Move one old unit to warm and record its move to the lake."""
    world.insert_day(days_ago(800))
    world.insert_day(days_ago(0))
    world.run(Transition.HOT_TO_WARM)
    return begin(world, Transition.WARM_TO_COLD), world.rows()


# --- servers that are unreachable or deny access ----------------------------------------------------------------


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A port that refuses connections, and that no other program can take."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def test_unreachable_postgres_gives_a_clear_error_without_the_password(world: InstalledTable, closed_port: int) -> None:
    nobody = SecretStr(f"postgresql://tiering:very-secret@127.0.0.1:{closed_port}/trading")
    with (
        with_settings(world, world.settings, hot_pg_url=nobody, warm_pg_url=nobody) as stores,
        pytest.raises(errors.StoreUnavailable) as caught,
    ):
        lifecycle.plan_dataset(stores, world.dataset, world.now)
    assert_clear(caught.value, "market_bars", "stack status")
    assert "very-secret" not in str(caught.value)


def test_a_wrong_postgres_password_gives_a_clear_error(world: InstalledTable) -> None:
    right = world.settings.hot_pg_url.get_secret_value()
    head, _, tail = right.partition("@")
    wrong = SecretStr(f"{head.rpartition(':')[0]}:very-secret@{tail}")
    with (
        with_settings(world, world.settings, hot_pg_url=wrong, warm_pg_url=wrong) as stores,
        pytest.raises(errors.AccessDenied) as caught,
    ):
        lifecycle.plan_dataset(stores, world.dataset, world.now)
    assert_clear(caught.value, "PG_URL")
    assert "very-secret" not in str(caught.value)


@pytest.mark.slow
def test_unreachable_object_store_or_denied_access(world: InstalledTable, closed_port: int) -> None:
    move_id, rows = begin_cold(world)
    for changed, error in (
        ({"s3_url": f"http://127.0.0.1:{closed_port}"}, errors.StoreUnavailable),
        ({"s3_secret_key": SecretStr("very-secret")}, errors.AccessDenied),
    ):
        with with_settings(world, world.settings, **changed) as stores, pytest.raises(error) as caught:
            lifecycle.run_move(stores, move_id, world.now, "test")
        assert_clear(caught.value)
        assert "very-secret" not in str(caught.value)
        assert world.rows() == rows
    assert lifecycle.run_move(world.stores, move_id, world.now, "test").state is State.COMMITTED
    assert world.rows() == rows


# --- an object store that fails during a step -------------------------------------------------------------------


FULL = http_answer("507 Insufficient Storage", "QuotaExceeded", "bucket is full")
ILL = http_answer("500 Internal Server Error", "InternalError", "try later")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (Fault("up", 0, ILL), errors.StoreUnavailable),
        (Fault("up", 0, FULL), errors.StoreFull),
        (Fault("up", 300), errors.StoreUnavailable),
        # A PUT whose response is lost is retried and finds its object, so the failure is never permanent.
        (Fault("down", 100), None),
    ],
    ids=["500", "full bucket", "cut on the way there", "cut on the way back"],
)
def test_object_store_failure_in_each_step_of_an_export(
    world: InstalledTable, fault: Fault, expected: type[errors.TieringError] | None
) -> None:
    move_id, rows = begin_cold(world)
    proxy = FaultyProxy(world.settings.s3_url)
    try:
        with with_settings(world, world.settings, s3_url=proxy.url) as stores:
            lifecycle.run_moves(stores, [move_id], world.now, "test", [MoveStep.SEAL])
            for step in (MoveStep.CHECK, MoveStep.VERIFY, MoveStep.COMMIT):  # the check makes the copy
                with proxy.fault(fault):
                    error = error_of(
                        lambda step=step: lifecycle.run_moves(stores, [move_id], world.now, "test", [step])
                    )
                assert error or not expected, step
                if error:
                    assert_clear(error)
                if not expected:
                    assert error is None or isinstance(error, errors.TransientError), error
                if expected and step is MoveStep.CHECK:
                    assert isinstance(error, expected), error
                assert world.rows() == rows
                lifecycle.run_moves(stores, [move_id], world.now, "test", [step])
                lifecycle.run_moves(stores, [move_id], world.now, "test", [MoveStep.COPY])
    finally:
        proxy.close()
    assert lifecycle.read_receipt(world.stores, move_id).state is State.COMMITTED
    assert world.rows() == rows


def error_of(act: Callable[[], object]) -> errors.TieringError | None:
    """Return the TieringError that a call raises, or None if it succeeds. Any other exception is a bug."""
    try:
        act()
    except errors.TieringError as exc:
        return exc
    return None


# --- a source whose columns change ------------------------------------------------------------------------------


def change(world: InstalledTable, statement: str) -> None:
    with world.stores.hot.transaction("drift", "market_bars") as connection:
        execute(connection, statement)


@pytest.mark.slow
def test_a_column_added_to_the_source_is_followed(fresh_two_database_settings: Settings) -> None:
    with open_bars(fresh_two_database_settings) as world:
        for days in (30, 800, 0):
            world.insert_day(days_ago(days))
        world.run(Transition.HOT_TO_WARM)
        world.run(Transition.WARM_TO_COLD)
        change(world, "ALTER TABLE hot.market_bars ADD COLUMN venue text")
        install.install_dataset(world.stores, world.dataset)
        change(
            world,
            f"INSERT INTO hot.market_bars VALUES ('V','US','1m','{days_ago(30)}',10,12,9,11,1,1,'test','XNYS'), "
            f"('V','US','1m','{days_ago(801)}',10,12,9,11,1,1,'test','XLON'), "
            # and one for a unit whose lake file is older than the column
            f"('W','US','1m','{days_ago(800)}',10,12,9,11,1,1,'test','XLON')",
        )
        for transition in (Transition.MERGE, Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD):
            for receipt in world.run(transition):
                assert receipt.state is State.COMMITTED, receipt
        with world.stores.warm.transaction("read", "venue") as connection, connection.cursor() as cursor:
            cursor.execute(f"{OMIT_COLD_ROWS} SELECT venue FROM live.market_bars WHERE symbol = 'V'")
            assert cursor.fetchall() == [("XNYS",)]
        assert {file.row_count for file in world.stores.lake.files("market_bars")} == {61, 1}


# --- concurrent runs, and a server restart ----------------------------------------------------------------------


@pytest.mark.slow
def test_concurrent_runs_share_the_moves_and_do_each_once(world: InstalledTable) -> None:
    for day in range(30, 34):
        world.insert_day(days_ago(day))
    world.insert_day(days_ago(0))
    rows = world.rows()
    problems = []

    def prepared() -> bool:
        with suppress(errors.TransientError):
            install.prepare_units(world.stores, world.dataset, world.now)
            return True
        return False

    def run(owner: str) -> None:
        try:
            wait_until(prepared, what="the other run lets go of the tables")
            plan = lifecycle.plan_dataset(world.stores, world.dataset, world.now, [Transition.HOT_TO_WARM])
            for move_id in lifecycle.begin_moves(world.stores, plan):
                with suppress(errors.TransientError):  # the other run has leased this move
                    lifecycle.run_move(world.stores, move_id, world.now, owner)
        except Exception as exc:  # noqa: BLE001 - a thread's error must reach the test
            problems.append(exc)

    runs = [threading.Thread(target=run, args=(f"run {number}",)) for number in range(2)]
    for thread in runs:
        thread.start()
    for thread in runs:
        thread.join()
    assert problems == []
    world.run(Transition.HOT_TO_WARM)
    assert len(world.stores.ledger.units(world.dataset.name)) == 4
    assert world.rows() == rows


@pytest.fixture
def own_stack() -> Iterator[Stack]:
    """A PostgreSQL and an S3 server that this test may kill."""
    with TemporaryDirectory(prefix="tiering-named-") as directory:
        Path(directory).chmod(0o711)
        with Stack(Path(directory) / "stack", services={"postgres", "s3"}) as stack:
            yield stack


@pytest.mark.slow
def test_postgres_restart_during_a_step(own_stack: Stack) -> None:
    """The server is killed at the fourth store call of each step and restarted. The step fails or completes."""
    with open_bars(own_stack.settings()) as world:
        move_id, rows = begin_cold(world)
        for step in MoveStep:

            def crash() -> None:
                own_stack.kill("postgres")
                own_stack.restart("postgres")

            wire = Tripwire(crash)
            wire.arm(4)
            error = error_of(
                lambda step=step, wire=wire: lifecycle.run_moves(
                    wired(world.stores, wire), [move_id], world.now, "test", [step]
                )
            )
            assert error is None or isinstance(error, errors.TransientError), error
            assert world.rows() == rows
            lifecycle.run_moves(world.stores, [move_id], world.now + timedelta(seconds=1), "test", [step])
        assert lifecycle.read_receipt(world.stores, move_id).state is State.COMMITTED
        assert world.rows() == rows


# --- a server that changes during a move ------------------------------------------------------------------------


FULL_DISK = """
    CREATE FUNCTION public.full_disk() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        RAISE EXCEPTION 'could not extend file "base/5/16384": No space left on device' USING ERRCODE = 'disk_full';
    END $$;
    CREATE TRIGGER full_disk BEFORE UPDATE ON tiering.move FOR EACH ROW EXECUTE FUNCTION public.full_disk()
"""
END_SESSIONS = """
    SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid()
"""
CHANGES: dict[str, tuple[str, str, type[errors.TieringError] | None, str]] = {
    "made read-only": (
        f"ALTER DATABASE {{db}} SET default_transaction_read_only = on; {END_SESSIONS}",
        f"SET default_transaction_read_only = off; ALTER DATABASE {{db}} RESET ALL; {END_SESSIONS}",
        errors.StoreUnavailable,
        "is read-only",
    ),
    "disk full": (
        FULL_DISK,
        "DROP FUNCTION public.full_disk() CASCADE",
        errors.StoreFull,
        "Free space on the disk of",
    ),
    "privileges revoked": (
        "ALTER TABLE tiering.move OWNER TO tiering; REVOKE ALL ON tiering.move FROM {db}",
        "ALTER TABLE tiering.move OWNER TO {db}",
        errors.AccessDenied,
        "permission denied for table move",
    ),
    "sessions terminated": (END_SESSIONS, "SELECT 1", None, ""),
}


@pytest.mark.slow
def test_server_change_during_a_move_is_reported_with_a_remedy_and_the_move_resumes(
    stack: Stack, fresh_settings: Settings
) -> None:
    """Each change is made before each step of an export. Once it is reverted, the step succeeds."""
    admin = fresh_settings.hot_pg_url.get_secret_value()
    database = admin.rpartition("/")[2]
    port = stack.port("postgres")

    def say(statement: str) -> None:
        with closing(psycopg2.connect(admin)) as connection:
            connection.autocommit = True
            for part in statement.format(db=database).split("; ") if "$$" not in statement else [statement]:
                connection.cursor().execute(part)

    say(f"CREATE ROLE {database} LOGIN PASSWORD 'few-rights'; ALTER DATABASE {database} OWNER TO {database}")
    url = SecretStr(f"postgresql://{database}:few-rights@127.0.0.1:{port}/{database}")
    settings = fresh_settings.model_copy(update={"hot_pg_url": url, "warm_pg_url": url})
    try:
        with open_bars(settings) as world:
            move_id, rows = begin_cold(world)
            for step in MoveStep:
                for name, (change, back, expected, remedy) in CHANGES.items():
                    say(change)
                    error = error_of(
                        lambda step=step: lifecycle.run_moves(world.stores, [move_id], world.now, "test", [step])
                    )
                    say(back)
                    if expected is None:
                        assert error is None or isinstance(error, errors.TransientError), (name, step, error)
                        continue
                    assert isinstance(error, expected), (name, step, error)
                    assert_clear(error, remedy, f"PostgreSQL at 127.0.0.1:{port}")
                lifecycle.run_moves(world.stores, [move_id], world.now, "test", [step])
                assert world.rows() == rows
            assert lifecycle.read_receipt(world.stores, move_id).state is State.COMMITTED
    finally:
        say(f"ALTER DATABASE {database} OWNER TO tiering; REASSIGN OWNED BY {database} TO tiering")
        say(f"DROP OWNED BY {database}; DROP ROLE {database}")


# --- a wrong bucket ---------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_missing_bucket_is_reported(world: InstalledTable) -> None:
    """SeaweedFS creates a bucket on the first write, so this simulates the response of S3."""
    move_id, rows = begin_cold(world)
    proxy = FaultyProxy(world.settings.s3_url)
    answer = http_answer("404 Not Found", "NoSuchBucket", "The specified bucket does not exist")
    try:
        with (
            with_settings(world, world.settings, s3_url=proxy.url) as stores,
            proxy.fault(Fault("up", 0, answer)),
            pytest.raises(errors.NotFound) as caught,
        ):
            lifecycle.run_move(stores, move_id, world.now, "test")
    finally:
        proxy.close()
    assert_clear(caught.value, world.settings.lake_bucket, "TIERING_LAKE_BUCKET")
    assert world.rows() == rows
    assert lifecycle.run_move(world.stores, move_id, world.now, "test").state is State.COMMITTED
    assert world.rows() == rows
