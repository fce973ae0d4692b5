"""Count in Redis how often data is read, with counters that decay exponentially so that recent reads weigh most.

lifecycle/plan/placement.py uses the counters to choose tiers by usage. If the counters are lost, that code changes
nothing, and no data is lost.

Time is divided into epochs, each `EPOCH_HALF_LIVES` half-lives long. There is one Redis hash per dataset and epoch. The
hash holds the time when counting began (`since`), and one counter each for the dataset, for each of its time ranges
(units) and for each symbol.

A counter is the sum of weight * 2^((t - epoch start) / half-life). With this "forward decay", counting is a single
atomic addition, which works in any order and needs no read first. Reading scales the sum back to the requested time.
Epochs before the previous epoch weigh 2^-32 or less, and are left to expire by their TTL. The TTL and `FIELDS_MAX`
together limit the memory used.

Source: Cormode, Shkapenyuk, Srivastava, Xu: "Forward Decay", ICDE 2009.
"""

from __future__ import annotations

import contextlib
import logging
import math
import queue
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.model import Heat

log = logging.getLogger(__name__)

EPOCH_HALF_LIVES = 32
"""The number of half-lives after which the counters start again in a new Redis hash. This period is an epoch.

A counter therefore stays below 2^32 times the number of accesses, which Redis's 64-bit mantissa holds exactly.
"""

FIELDS_MAX = 50_000
"""The maximum number of counters in one Redis hash, which is then about 4 MB.

Once a hash is full, only the time ranges and symbols that already have a counter are counted.
"""

TIMEOUT_SECONDS = 0.25
REST_SECONDS = 30.0
QUEUE_MAX = 1000
CLOSE_SECONDS = 0.3

# KEYS: the hashes of this and the previous epoch. ARGV: now, TTL in seconds, FIELDS_MAX, then field-increment pairs.
_ADD_SCRIPT = """
redis.call('HSETNX', KEYS[1], 'since', redis.call('HGET', KEYS[2], 'since') or ARGV[1])
redis.call('EXPIRE', KEYS[1], ARGV[2])
local free = ARGV[3] - redis.call('HLEN', KEYS[1])
for i = 4, #ARGV, 2 do
  local known = redis.call('HEXISTS', KEYS[1], ARGV[i]) == 1
  if known or free > 0 then redis.call('HINCRBYFLOAT', KEYS[1], ARGV[i], ARGV[i + 1]) end
  if not known then free = free - 1 end
end
"""


@dataclass(frozen=True, slots=True)
class HeatTouch:
    """An access to a dataset and to some of its units (by start time) and symbols.

    To record many accesses at once, set `weight`, and optionally give `symbols` as a mapping of symbol → accesses.
    """

    dataset: str
    now: datetime
    units: Collection[datetime] = ()
    symbols: Collection[str] | Mapping[str, float] = ()
    weight: float = 1.0


class HeatCounters:
    """Records and reads, in Redis, how often data is accessed. Connects lazily and is thread-safe.

    Args:
        url: The URL of a standalone server or of any cluster node. None if there is no Redis.
        rest_seconds: How long `touch` stops using Redis after a failure.
    """

    def __init__(
        self,
        url: SecretStr | None,
        half_life: timedelta = timedelta(days=1),
        timeout_seconds: float = TIMEOUT_SECONDS,
        rest_seconds: float = REST_SECONDS,
    ) -> None:
        self.url = url
        self._half_life = half_life
        self._timeout = timeout_seconds
        self._rest = rest_seconds
        self._epoch = half_life * EPOCH_HALF_LIVES
        self._client: Any = None
        # Two locks, so that counting an access never waits for another thread that is connecting.
        self._connecting = threading.Lock()
        self._starting = threading.Lock()
        self._queue: queue.Queue[HeatTouch] = queue.Queue(QUEUE_MAX)
        self._writer: threading.Thread | None = None
        self._rests_until = 0.0

    def __repr__(self) -> str:
        return f"HeatCounters({'Redis' if self.url else 'none'})"

    # -- counting ------------------------------------------------------------------------------------------

    def record(self, touch: HeatTouch) -> None:
        """Count one access in one round trip.

        Raises:
            StoreUnavailable: Redis is not configured or does not respond.
            ValueError: a weight is not a positive number.
        """
        script, count, *arguments = self.command(touch)[1:]
        with self.client("count access to", touch.dataset) as client:
            client.eval(script, count, *arguments)

    def command(self, touch: HeatTouch) -> tuple[Any, ...]:
        """Build the Redis command that counts an access, for callers that have their own connection.

        Raises:
            ValueError: A weight is not a positive number.
        """
        symbols = touch.symbols if isinstance(touch.symbols, Mapping) else dict.fromkeys(touch.symbols, touch.weight)
        weights = {"dataset": touch.weight}
        weights |= {f"u:{_unix_seconds(begin):.0f}": touch.weight for begin in touch.units}
        weights |= {f"s:{symbol}": weight for symbol, weight in symbols.items()}
        if not all(math.isfinite(weight) and weight > 0 for weight in weights.values()):
            raise ValueError(f"a weight of {touch.dataset} is not a positive number")
        number, offset = divmod(_unix_seconds(touch.now), self._epoch.total_seconds())
        growth = 2.0 ** (offset / self._half_life.total_seconds())
        pairs = [word for name, weight in weights.items() for word in (name, repr(weight * growth))]
        keys = self._key(touch.dataset, int(number)), self._key(touch.dataset, int(number) - 1)
        ttl = round(2 * self._epoch.total_seconds())
        return "EVAL", _ADD_SCRIPT, len(keys), *keys, repr(_unix_seconds(touch.now)), ttl, FIELDS_MAX, *pairs

    def touch(
        self, dataset: str, now: datetime, units: Collection[datetime] = (), symbols: Collection[str] = ()
    ) -> None:
        """Count an access in a background thread. Never blocks or fails.

        Accesses are dropped while the queue is full, and for `rest_seconds` after a failure.
        """
        if self.url is None or time.monotonic() < self._rests_until:
            return
        with contextlib.suppress(queue.Full):
            self._queue.put_nowait(HeatTouch(dataset, now, tuple(units), tuple(symbols)))
        with self._starting:
            if self._writer is None:
                self._writer = threading.Thread(target=self._drain_queue, name="heat", daemon=True)
                self._writer.start()

    def _drain_queue(self) -> None:
        while True:
            touch = self._queue.get()
            try:
                if time.monotonic() >= self._rests_until:
                    self.record(touch)
            except (errors.TieringError, ValueError) as exc:
                self._rests_until = time.monotonic() + self._rest
                log.info("accesses are not counted for %.0f s: %s", self._rest, exc)
            finally:
                self._queue.task_done()

    def flush(self, seconds: float = CLOSE_SECONDS) -> bool:
        """Wait up to `seconds` for the queue to drain, and return whether it did."""
        with self._queue.all_tasks_done:
            return self._queue.all_tasks_done.wait_for(lambda: not self._queue.unfinished_tasks, seconds)

    # -- reading -------------------------------------------------------------------------------------------

    def read(self, dataset: str, now: datetime) -> Heat:
        """Return how many times per day a dataset, its time ranges and its symbols are being accessed at `now`.

        Each figure is the steady rate that would produce the current counter. If nothing has been counted for one to
        two epochs (32 to 64 half-lives), the result is "unknown" rather than zero, because the dataset's readers may
        not be reporting their accesses.

        Raises:
            StoreUnavailable: Redis is not configured or does not respond.
        """
        number = int(_unix_seconds(now) // self._epoch.total_seconds())
        with self.client("read heat of", dataset) as client:
            hashes = [(n, client.hgetall(self._key(dataset, n))) for n in (number, number - 1)]
        rates: dict[str, float] = {}
        since: float | None = None
        for epoch, fields in hashes:
            if b"since" in fields:
                started_at = float(fields.pop(b"since"))
                since = started_at if since is None else min(since, started_at)
            for name, value in fields.items():
                rates[name.decode()] = rates.get(name.decode(), 0.0) + float(value) * self._rate_factor(epoch, now)
        return Heat(
            since=None if since is None else datetime.fromtimestamp(since, UTC),
            dataset=rates.get("dataset", 0.0),
            units={datetime.fromtimestamp(int(n[2:]), UTC): rate for n, rate in rates.items() if n.startswith("u:")},
            symbols={name[2:]: rate for name, rate in rates.items() if name.startswith("s:")},
        )

    def _rate_factor(self, epoch: int, now: datetime) -> float:
        """Return the factor that converts the counters of an epoch to accesses per day at `now`.

        It is the decay from the start of the epoch to `now`, times ln 2 divided by the half-life in days.
        """
        half_life = self._half_life.total_seconds()
        decay = 2.0 ** ((epoch * self._epoch.total_seconds() - _unix_seconds(now)) / half_life)
        return float(decay * math.log(2) * 86400 / half_life)

    def _key(self, dataset: str, epoch: int) -> str:
        # The hash tag keeps a dataset's keys in one cluster slot, so that one script can use them together.
        return f"tiering:heat:{{{dataset}}}:{epoch}"

    # -- the server ----------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def client(self, operation: str, subject: str) -> Iterator[Any]:
        """Yield the Redis client, and translate its exceptions. After a failure, the next use reconnects by URL."""
        from tiering.stores.redis.errors import map_redis_errors  # deferred: the import takes 0.2 s

        try:
            with map_redis_errors(operation, subject):
                yield self._get_client()
        except errors.StoreUnavailable, errors.AccessDenied:
            # A cluster's client knows only the nodes that it last saw. Other threads may be using it, so it stays open.
            self._client = None
            raise

    def _get_client(self) -> Any:
        from redis.backoff import NoBackoff
        from redis.retry import Retry

        from tiering.stores.redis.errors import connect_redis

        if self.url is None:
            raise errors.StoreUnavailable(
                "connect",
                "Redis",
                "TIERING_REDIS_URL is not set",
                "Set TIERING_REDIS_URL to the address of your Redis server.",
            )
        with self._connecting:
            client = self._client
            if client is None:
                retry = Retry(NoBackoff(), 2)
                client = connect_redis(self.url, self._timeout, decode_responses=False, retry=retry)
                self._client = client
            return client

    def close(self) -> None:
        """Wait briefly for queued accesses, then close the connections."""
        if self._writer is not None:
            self.flush()
        if self._connecting.acquire(timeout=CLOSE_SECONDS):  # otherwise still connecting: nothing to close
            client = self._client
            self._client = None
            self._connecting.release()
            if client is not None:
                client.close()


def _unix_seconds(instant: datetime) -> float:
    if instant.utcoffset() is None:
        raise ValueError(f"{instant.isoformat()} has no time zone")
    return instant.timestamp()
