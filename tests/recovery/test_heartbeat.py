"""The heartbeat writer on real servers: every store has the same chain, also after an outage or restart."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr

from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.plan.heartbeat import common_beat, first_beat, next_beat, validate_chain
from tiering.embedded import Stack
from tiering.model.recovery import Beat, ChainVerdict
from tiering.recovery.heartbeat import ALARM_SECONDS, HeartbeatLock, HeartbeatWriter, RefusalAlarm
from tiering.recovery.notify import Notice
from tiering.settings import Settings
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres, execute
from tiering.stores.servers.heartbeat import BeatLedger, MongoBeats, ObjectBeats, PostgresBeats, RedisBeats


def verify(ledgers: Sequence[BeatLedger]) -> tuple[list[ChainVerdict], Beat | None, str]:
    """Verify every store's chain; find the newest common heartbeat, or why there is none."""
    chains = {ledger.name: ledger.read(86_400) for ledger in ledgers}
    return [validate_chain(name, beats) for name, beats in chains.items()], *common_beat(chains)


@pytest.fixture
def ledgers(fresh_settings: Settings, redis_url: SecretStr) -> list[BeatLedger]:
    s = fresh_settings
    assert s.hot_mongo_url is not None
    objects = S3Objects(s.s3_url, s.files_bucket, s.s3_access_key, s.s3_secret_key, s.s3_region)
    redis = RedisBeats("redis/main", redis_url)
    for key in redis._get_client().scan_iter("tiering:heartbeat:*"):
        redis._get_client().unlink(key)
    return [
        PostgresBeats("postgresql/main", Postgres(s.hot_pg_url, "hot PostgreSQL")),
        MongoBeats("mongodb/main", MongoDatabase(s.hot_mongo_url, "hot MongoDB")),
        redis,
        ObjectBeats("application_data/main", objects, every=timedelta(seconds=3)),
    ]


def beaten(writer: HeartbeatWriter, count: int) -> Callable[[], bool]:
    return lambda: all(
        lane.acknowledged is not None and lane.acknowledged.seq >= count
        for lane in writer.lanes
        if lane.ledger.every <= timedelta(seconds=1)
    )


@pytest.mark.slow
def test_all_stores_have_the_same_chain_and_a_second_writer_continues_it(ledgers: list[BeatLedger]) -> None:
    rows = ledgers[:3]
    with HeartbeatWriter(ledgers) as writer:
        wait_until(beaten(writer, 4))
    chains, common, problem = verify(rows)
    assert [verdict.problem for verdict in chains] == ["", "", ""]
    assert (problem, common) == ("", writer.last)
    assert ledgers[3].read(10)
    with HeartbeatWriter(ledgers) as again:
        wait_until(beaten(again, 6))
    assert again.last is not None
    assert writer.last is not None
    assert again.last.chain == writer.last.chain
    assert all(verdict.problem == "" for verdict in verify(rows)[0])


def test_second_service_is_refused_even_after_the_first_lost_its_connection(
    fresh_settings: Settings,
) -> None:
    first, second = (Postgres(fresh_settings.hot_pg_url, "hot PostgreSQL") for _ in range(2))
    with HeartbeatLock(first) as claim:
        for _ in range(2):
            with pytest.raises(errors.LeaseHeld, match="make status"):
                HeartbeatLock(second).renew()
            with second.transaction("cut off", "the first") as connection:
                statement = """SELECT pg_terminate_backend(pid, 10000) FROM pg_locks
                               WHERE locktype = 'advisory' AND pid <> pg_backend_pid()
                                 AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"""
                assert execute(connection, statement) == 1
            claim.renew()
    with HeartbeatLock(second):
        pass
    first.close()
    second.close()


def test_lagging_store_catches_up_before_the_next_heartbeat(ledgers: list[BeatLedger]) -> None:
    beats = [first_beat("abcd", _at())]
    for _ in range(20):
        beats.append(next_beat(beats[-1], beats[-1].at + timedelta(seconds=1)))
    ledgers[0].append(beats)
    ledgers[1].append(beats[:7])
    ledgers[1].append(beats[5:9])  # duplicates are ignored
    with HeartbeatWriter(ledgers[:3]) as writer:
        wait_until(beaten(writer, 22))
    chains, common, problem = verify(ledgers[:3])
    assert [verdict.problem for verdict in chains] == ["", "", ""]
    assert (problem, common) == ("", writer.last)
    assert all(verdict.first is not None and verdict.first.seq == 1 for verdict in chains)


def test_conflicting_histories_stop_the_writer_until_a_new_chain_is_requested(
    ledgers: list[BeatLedger],
) -> None:
    mine = first_beat("abcd", _at())
    ledgers[0].append([mine, next_beat(mine, mine.at)])
    ledgers[1].append([mine, next_beat(mine, mine.at + timedelta(seconds=1))])
    with pytest.raises(errors.VerificationError, match="--new-chain"), HeartbeatWriter(ledgers[:3]):
        pass
    with HeartbeatWriter(ledgers[:3], new_chain=True) as writer:
        wait_until(beaten(writer, 2))
    assert all(verdict.problem == "" for verdict in verify(ledgers[:3])[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("DELETE FROM tiering.heartbeat WHERE seq = 7", "missing"),
        ("UPDATE tiering.heartbeat SET at = at + interval '1 ms' WHERE seq = 7", "does not follow"),
        ("DELETE FROM tiering.heartbeat", "no heartbeat"),
    ],
)
def test_tampering_with_the_table_breaks_the_chain(ledgers: list[BeatLedger], statement: str, expected: str) -> None:
    beats = [first_beat("abcd", _at())]
    for _ in range(10):
        beats.append(next_beat(beats[-1], beats[-1].at + timedelta(seconds=1)))
    table = ledgers[0]
    assert isinstance(table, PostgresBeats)
    table.append(beats)
    assert verify([table])[0][0].problem == ""
    with table.database.transaction("tamper", "test") as connection:
        execute(connection, statement)
    assert expected in verify([table])[0][0].problem


def test_unreachable_store_delays_no_other_and_catches_up(stack: Stack) -> None:
    settings = stack.settings()
    gone = threading.Event()

    class Fragile:
        """A ledger that can be made unreachable."""

        def __init__(self, ledger: BeatLedger) -> None:
            self.ledger = ledger
            self.name = ledger.name
            self.every = ledger.every

        def append(self, beats: list[Beat]) -> None:
            if gone.is_set():
                raise errors.StoreUnavailable("append", self.name, "pulled")
            self.ledger.append(beats)

        def read(self, limit: int) -> list[Beat]:
            return self.ledger.read(limit)

        def delete_before(self, before: object) -> None:
            return

    assert settings.hot_mongo_url is not None
    table = PostgresBeats("postgresql/main", Postgres(settings.hot_pg_url, "hot PostgreSQL"))
    other = MongoBeats("mongodb/main", MongoDatabase(settings.hot_mongo_url, "hot MongoDB"))
    with HeartbeatWriter([table, Fragile(other)], new_chain=True) as writer:  # type: ignore[list-item]
        wait_until(beaten(writer, 2))
        gone.set()
        wait_until(lambda: writer.lanes[1].problem == "pulled" and (writer.lanes[0].acknowledged or _never()).seq >= 5)
        gone.clear()
        wait_until(lambda: (writer.lanes[1].acknowledged or _never()).seq >= 6)
    chains, common, problem = verify([table, other])
    assert [verdict.problem for verdict in chains] == ["", ""]
    assert (problem, common) == ("", writer.last)


@pytest.mark.parametrize(
    ("option", "titles"),
    [
        ("options=-cdefault_transaction_read_only%3Don", ["HeartbeatsRefused", "resolved: HeartbeatsRefused"]),
        ("port=1", []),
    ],
)
def test_refused_writes_are_notified_and_resolved_but_an_outage_is_left_to_the_monitor(
    settings: Settings, option: str, titles: list[str]
) -> None:
    url = settings.hot_pg_url.get_secret_value().partition("?")[0]
    notices: list[Notice] = []
    with closing(Postgres(SecretStr(f"{url}?{option}"), "hot PostgreSQL")) as database:
        ledger = PostgresBeats("postgresql/main", database)
        alarm = RefusalAlarm(ledger, notices.append)
        for minute in range(6):
            with pytest.raises(errors.StoreUnavailable) as failure:
                ledger.append([first_beat("abcd", _at())])
            alarm.record_failure(failure.value, minute * ALARM_SECONDS)
    alarm.record_success()
    alarm.record_success()
    assert [notice.title for notice in notices] == titles


def _never() -> Beat:
    return Beat("", -1, _at(), "")


def _at() -> datetime:
    return datetime(2026, 11, 23, 8, 0, tzinfo=UTC)
