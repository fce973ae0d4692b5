"""Write a small timestamped record, called a heartbeat, to every database and bucket once a second.

Disaster recovery tests use heartbeats to measure data loss (RPO). Multi-region setups use heartbeats to measure
replication lag.

Each database or bucket is written by its own thread. After an outage, or after a restart of this service, the missed
heartbeats are written in order, so that the sequence has no gap. If the systems disagree about past heartbeats, the
service refuses to start, because continuing would hide a fault that a recovery test should detect.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import override
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering import errors
from tiering.backup.plan import first_beat, next_beat, plan_resume
from tiering.context import load_policies
from tiering.model.recovery import Beat
from tiering.policy.kinds import needs_files_bucket
from tiering.process.service import Reporter, Service
from tiering.recovery.baseline import update_baseline
from tiering.recovery.notify import Notice, send_notification
from tiering.settings import load_settings
from tiering.stores.advisory_locks import Lock
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres.connection import Postgres
from tiering.stores.servers.heartbeat import BeatLedger, MongoBeats, ObjectBeats, PostgresBeats, RedisBeats

log = logging.getLogger(__name__)

COMPARED_BEATS = 7200
"""How many recent heartbeat records of each database are compared when the heartbeat service starts.

That is two hours' worth. Databases that are further apart need manual action.
"""

KEEP_FOR = timedelta(days=2)
# One day of heartbeats.
PENDING_MAX = 86_400
FORGET_EVERY = 3600
ALARM_SECONDS = 60.0
"""An operator is notified when a store that responds has refused heartbeats for this long."""

BATCH = 500
LOCK_SECONDS = 20.0
LOCKS_PER_BASELINE = 15
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)


@dataclass
class HeartbeatLane:
    """The heartbeat records that are waiting to be written to one database or bucket, and the status of its writes.

    Attributes:
        pending: The heartbeats that have not been written yet.
        acknowledged: The newest heartbeat that was written.
        problem: Why the last write failed, or "" if it succeeded.
    """

    ledger: BeatLedger
    pending: deque[Beat] = field(default_factory=lambda: deque(maxlen=PENDING_MAX))
    acknowledged: Beat | None = None
    problem: str = ""
    wakes: threading.Event = field(default_factory=threading.Event)


class RefusalAlarm:
    """Sends an alert when a store responds but refuses heartbeat writes, and another when it recovers.

    Outages are reported by the monitor instead.
    """

    def __init__(self, ledger: BeatLedger, send: Callable[[Notice], object]) -> None:
        self._ledger = ledger
        self._send = send
        self._store = "the files bucket" if isinstance(ledger, ObjectBeats) else ledger.name
        self._failing_since: float | None = None
        self._has_responded = False
        self._is_firing = False

    def record_failure(self, error: errors.TieringError, now: float) -> None:
        """Record a failed heartbeat write, and alert if a reachable store has refused writes for over a minute.

        `now` is a value of `time.monotonic()`.
        """
        if self._failing_since is None:
            self._failing_since = now
        if self._is_firing or now - self._failing_since <= ALARM_SECONDS:
            return
        if not self._has_responded:
            # Only the next failure counts: the store may have come back between the write and this read.
            self._has_responded = self._responds()
            return
        self._is_firing = True
        body = (
            f"HeartbeatsRefused ({self._store}): A store responds, but refuses writes. Cause: {error.cause}. "
            "Check the store's disk space and Tiering's permissions; see docs/runbooks/alerts.md."
        )
        self._send(Notice("HeartbeatsRefused", body, is_good=False))

    def record_success(self) -> None:
        """Record a successful heartbeat write, and send a "resolved" notification if an alert was firing."""
        if self._is_firing:
            body = f"HeartbeatsRefused ({self._store}) is resolved."
            self._send(Notice("resolved: HeartbeatsRefused", body, is_good=True))
        self._failing_since = None
        self._has_responded = False
        self._is_firing = False

    def _responds(self) -> bool:
        try:
            self._ledger.read(1)
        except errors.TieringError as exc:
            return not isinstance(exc, errors.TransientError)
        return True


class HeartbeatWriter:
    """Writes a heartbeat record to every database each second, for the duration of its `with` block.

    `lanes` has the status of each database.

    Args:
        ledgers: An object for each database or bucket that reads and writes its heartbeats.
        notify_urls: Where to send an alert if a database refuses the writes. Alerts are also logged.
        new_chain: Whether to start a new hash chain, after a restore has left the databases with different histories.

    Raises:
        VerificationError: The databases disagree about past heartbeats when the `with` block is entered.
    """

    def __init__(
        self, ledgers: Sequence[BeatLedger], notify_urls: SecretStr | None = None, *, new_chain: bool = False
    ) -> None:
        self.lanes = [HeartbeatLane(ledger) for ledger in ledgers]
        self.last: Beat | None = None
        self._send = partial(send_notification, notify_urls)
        self._new_chain = new_chain
        self._ending = threading.Event()
        self._threads: list[threading.Thread] = []

    def __enter__(self) -> HeartbeatWriter:
        self._catch_up()
        self._threads = [threading.Thread(target=self._write_lane, args=(lane,), daemon=True) for lane in self.lanes]
        self._threads.append(threading.Thread(target=self._generate_beats, daemon=True))
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._ending.set()
        for lane in self.lanes:
            lane.wakes.set()
        for thread in self._threads:
            thread.join(timeout=15)

    def _catch_up(self) -> None:
        tails: dict[str, list[Beat]] = {}
        for lane in self.lanes:
            try:
                tails[lane.ledger.name] = lane.ledger.read(COMPARED_BEATS) if lane.ledger.every <= _SECOND else []
            except errors.TransientError as exc:
                lane.problem = exc.cause

        now = _now()
        newest, missing, disagreement = plan_resume(tails)
        if disagreement and not self._new_chain:
            hint = (
                "If you restored the stores to different times, run `tiering heartbeat --new-chain`. Otherwise find "
                "out which other process writes heartbeats."
            )
            raise errors.VerificationError("continue", "heartbeat", disagreement, hint)

        if self._new_chain or newest is None:
            self.last = first_beat(secrets.token_hex(4), now)
            for lane in self.lanes:
                lane.pending.append(self.last)
            return

        self.last = newest
        newest_tail = max(tails.values(), key=lambda beats: (beats[-1].at, beats[-1].seq) if beats else (_EPOCH, 0))
        for lane in self.lanes:
            if lane.ledger.every <= _SECOND:
                # An unreachable store may lack any heartbeat, so it gets all of them and ignores the duplicates.
                lane.pending.extend(missing.get(lane.ledger.name, newest_tail))
            else:
                lane.pending.append(newest)

    def _generate_beats(self) -> None:
        previous = self.last
        while previous is not None and not self._ending.wait(_until_next_second()):
            previous = next_beat(previous, _now())
            self.last = previous
            for lane in self.lanes:
                if previous.seq % max(1, int(lane.ledger.every.total_seconds())) == 0 or lane.ledger.every <= _SECOND:
                    lane.pending.append(previous)
                    lane.wakes.set()

    def _write_lane(self, lane: HeartbeatLane) -> None:
        alarm = RefusalAlarm(lane.ledger, self._send)
        beat_count = 0

        # On shutdown, the queue is flushed unless the store is failing.
        while not self._ending.is_set() or (lane.pending and not lane.problem):
            # Read by index, because iterating a deque fails if another thread appends. Heartbeats leave the queue only
            # after their write has succeeded.
            batch = [lane.pending[index] for index in range(min(BATCH, len(lane.pending)))]
            try:
                if batch:
                    lane.ledger.append(batch)
                    lane.acknowledged = batch[-1]
                    lane.problem = ""
                    alarm.record_success()
                    for _ in batch:
                        lane.pending.popleft()
                    beat_count += len(batch)
                    if beat_count % FORGET_EVERY < len(batch):
                        lane.ledger.delete_before(batch[-1].at - KEEP_FOR)
            except errors.TieringError as exc:
                if not lane.problem:
                    log.warning("heartbeats are queued: %s", exc)
                lane.problem = exc.cause
                alarm.record_failure(exc, time.monotonic())
            if len(lane.pending) == 0 or lane.problem:
                lane.wakes.wait(1.0)
                lane.wakes.clear()


def open_beat_ledgers(stores: Stores) -> list[BeatLedger]:
    """Return a heartbeat reader and writer for each separately backed-up server, and for any files bucket."""
    ledgers: list[BeatLedger] = []
    if _server_address(stores.hot.url) == _server_address(stores.warm.url):
        ledgers.append(PostgresBeats("postgresql/main", stores.hot))
    else:
        ledgers += [PostgresBeats("postgresql/hot", stores.hot), PostgresBeats("postgresql/warm", stores.warm)]
    hot = stores.hot_documents
    warm = stores.warm_documents
    if hot.url.get_secret_value():
        is_one_server = not warm.url.get_secret_value() or _server_address(hot.url) == _server_address(warm.url)
        ledgers.append(MongoBeats("mongodb/main" if is_one_server else "mongodb/hot", hot))
        if not is_one_server:
            ledgers.append(MongoBeats("mongodb/warm", warm))
    if stores.heat.url is not None:
        ledgers.append(RedisBeats("redis/main", stores.heat.url))
    if needs_files_bucket(stores.policies):
        ledgers.append(ObjectBeats("application_data/main", stores.files))
    return ledgers


def _server_address(url: SecretStr) -> str:
    return urlsplit(url.get_secret_value()).netloc.rpartition("@")[2]


def _now() -> datetime:
    # Truncated to milliseconds, the precision that every store keeps.
    now = datetime.now(UTC)
    return now.replace(microsecond=now.microsecond // 1000 * 1000)


def _until_next_second() -> float:
    return 1.0 - datetime.now(UTC).microsecond / 1_000_000


class HeartbeatLock:
    """The PostgreSQL lock that allows only one heartbeat service. It is taken again after a server restart."""

    def __init__(self, database: Postgres) -> None:
        self._database = database
        self._held = ExitStack()
        self._is_held: Callable[[], bool] = lambda: False

    def __enter__(self) -> HeartbeatLock:
        self.renew()
        return self

    def __exit__(self, *_: object) -> None:
        self._held.close()

    def renew(self) -> None:
        """Take the heartbeat service's lock, unless this process still holds it.

        An unreachable PostgreSQL server is ignored, so that the other databases still get heartbeats.

        Raises:
            LeaseHeld: Another heartbeat service is running.
        """
        if self._is_held():
            return
        self._held.close()
        lock = self._database.hold_session_lock(Lock.HEARTBEAT, "heartbeat", "the stores")
        try:
            self._is_held = self._held.enter_context(lock)
        except errors.LeaseHeld as exc:
            hint = (
                "`make up` starts a heartbeat service. To see its process, run `make status`. To start a new chain "
                "of heartbeats, stop that service first."
            )
            raise errors.LeaseHeld(exc.operation, exc.subject, "another process is already doing this", hint) from exc
        except errors.StoreUnavailable:
            pass


class HeartbeatService(Service):
    """The `tiering heartbeat` service, which writes a timestamped record to every database once a second.

    The service also keeps the saved description of production, which recovery tests use, up to date.
    """

    def __init__(self, report: Reporter, new_chain: bool = False, seconds: float = math.inf) -> None:
        self._report = report
        self._new_chain = new_chain
        self._seconds = seconds
        self._settings = load_settings()
        self._lanes: Sequence[HeartbeatLane] = ()

    @override
    def run(self, stop: threading.Event) -> None:
        with (
            open_stores(self._settings, load_policies(self._settings.policies)) as stores,
            HeartbeatLock(stores.hot) as lock,
            HeartbeatWriter(open_beat_ledgers(stores), self._settings.notify_urls, new_chain=self._new_chain) as writer,
        ):
            self._lanes = writer.lanes
            self._report(f"writing heartbeats to {', '.join(lane.ledger.name for lane in writer.lanes)}")
            seconds_left = self._seconds
            cycle = 0
            while seconds_left > 0:
                lock.renew()
                if cycle % LOCKS_PER_BASELINE == 0:
                    self._update_baseline()
                if stop.wait(min(LOCK_SECONDS, seconds_left)):
                    break
                seconds_left -= LOCK_SECONDS
                cycle += 1

    @override
    def is_ready(self) -> bool:
        return any(lane.acknowledged for lane in self._lanes)

    @override
    def status(self) -> str:
        return ", ".join(f"{name} {seq}" for name, seq, _ in self.rows())

    @override
    def result(self) -> dict[str, object]:
        return {"stores": [dict(zip(("store", "seq", "problem"), row, strict=True)) for row in self.rows()]}

    def rows(self) -> list[tuple[str, int, str]]:
        """List each store with its last acknowledged heartbeat and its current problem."""
        return [
            (lane.ledger.name, lane.acknowledged.seq if lane.acknowledged else 0, lane.problem) for lane in self._lanes
        ]

    def _update_baseline(self) -> None:
        try:
            update_baseline()
        except errors.SettingsError as exc:
            self._report(f"the baseline for drills is not saved: {exc.cause}")
        except errors.TransientError as exc:
            self._report(f"the baseline for drills will be saved later: {exc.cause}")
