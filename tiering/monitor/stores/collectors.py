"""Collect metrics from PostgreSQL, MongoDB, Redis, S3 and the local disks.

The collectors of servers raise a TieringError, usually StoreUnavailable, if the server does not respond.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, timedelta
from pathlib import Path
from typing import Any

import psutil
from pydantic import SecretStr
from pymongo import ReadPreference
from pymongo.errors import OperationFailure

from tiering import errors
from tiering.access.plan import FIELD, SHARE_SECONDS, STREAM, ClientReport, aggregate_reports, parse_report
from tiering.model.watched import MissingRight, Sample, Series, ServerStart
from tiering.monitor.plan.replicas import Lags, ReplicaTracker
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.ports import Bucket
from tiering.stores.postgres.connection import Postgres, fetch
from tiering.stores.redis.errors import connect_redis, map_redis_errors

PROBE_BYTES = 4096
STREAM_BATCH = 5000
UNAUTHORIZED = 13
"""MongoDB's error code for a command that the user is not authorized to run."""

# Without pg_read_all_stats, other roles' sessions have no type. `numbackends` is public, but also counts autovacuum.
# Tiering's own WAL archiver is no replica, and other checks report its delay.
_SERVER = """
SELECT NOT may_read
       AND EXISTS (SELECT FROM pg_stat_replication WHERE state IS NULL AND application_name !~ '^tiering( |$)'),
    quote_ident(current_user), to_regproc('aurora_replica_status') IS NOT NULL,
    CASE WHEN may_read THEN (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend')
         ELSE (SELECT sum(numbackends) FROM pg_stat_database) END::float8
    / (current_setting('max_connections')::integer - current_setting('superuser_reserved_connections')::integer
       - coalesce(current_setting('reserved_connections', true), '0')::integer)
FROM pg_has_role('pg_read_all_stats', 'USAGE') AS may_read"""

# After the crash of one backend, the postmaster stays and restarts all other processes, such as the checkpointer.
_START = """
SELECT greatest(pg_postmaster_start_time(), max(backend_start)), now(), (SELECT stats_reset FROM pg_stat_bgwriter)
FROM pg_stat_activity WHERE backend_type = 'checkpointer'"""

# A connected replica reports its lag; a WAL archiver replays nothing, so its write lag is used. For a disconnected one,
# the replication slot shows since when (PostgreSQL 17 and later). The time since the last replayed transaction is not
# used: it grows on an idle server, and stops when the link is cut. No lag means none only if a replica has caught up.
_REPLICAS = """
SELECT coalesce(nullif(application_name, ''), host(client_addr), 'replica'),
       coalesce(extract(epoch FROM CASE WHEN replay_lsn IS NULL THEN write_lag ELSE replay_lag END),
                CASE WHEN state = 'streaming' THEN 0 END)::float8
FROM pg_stat_replication WHERE state IN ('streaming', 'catchup')
UNION ALL
SELECT 'slot ' || slot_name, extract(epoch FROM clock_timestamp() - (to_jsonb(s)->>'inactive_since')::timestamptz)
FROM pg_replication_slots s WHERE NOT active"""

# Aurora's readers share the writer's storage, so they are not in pg_stat_replication.
_AURORA_READERS = """
SELECT server_id, replica_lag_in_msec / 1000.0 FROM aurora_replica_status() WHERE session_id <> 'MASTER_SESSION_ID'"""


def collect_postgres(database: Postgres, name: str, replicas: ReplicaTracker) -> Sample:
    """Collect connection usage and replication lag. The lag of other roles' replicas needs `pg_read_all_stats`."""
    with database.transaction("inspect", name, read_only=True) as connection:
        [(hides_replicas, role, is_aurora, share)] = fetch(connection, _SERVER)
        start = ServerStart(*fetch(connection, _START)[0])
        rows = fetch(connection, _REPLICAS) + (fetch(connection, _AURORA_READERS) if is_aurora else [])
    lags: dict[str, float | None] = {}
    for replica, lag in rows:  # replicas may share a name
        lags[replica] = None if lag is None else max(lags.get(replica) or 0.0, float(lag))
    values = {Series("connection_pool_utilization", name): share} | replicas.observe(lags, time.monotonic())
    right = MissingRight(name, "replication_lag", f"Run `GRANT pg_read_all_stats TO {role}`.")
    return Sample(values, missing_rights=(right,) if hides_replicas else (), starts={name: start})


def collect_mongo(server: MongoServer, name: str, replicas: ReplicaTracker) -> Sample:
    """Collect connection usage, and the replication lag of every member that stores data."""
    missing: list[MissingRight] = []

    def run(command: str, metric: str) -> Mapping[str, Any]:
        with map_errors("inspect", name):
            try:  # a set that has lost its majority has no primary
                return server.client.admin.command(command, read_preference=ReadPreference.PRIMARY_PREFERRED)
            except OperationFailure as exc:
                if exc.code != UNAUTHORIZED:
                    raise
        missing.append(MissingRight(name, metric, "Grant the role `clusterMonitor` to Tiering's user."))
        return {}

    values = {}
    starts = {}
    server_status = run("serverStatus", "connection_pool_utilization")
    if "uptimeMillis" in server_status:
        read_at = server_status["localTime"].replace(tzinfo=UTC)
        starts[name] = ServerStart(read_at - timedelta(milliseconds=server_status["uptimeMillis"]), read_at)
    connections = server_status.get("connections", {})
    if "available" in connections:
        share = connections["current"] / (connections["current"] + connections["available"])
        values[Series("connection_pool_utilization", name)] = share
    hello = run("hello", "replication_lag")
    if "setName" in hello and (status := run("replSetGetStatus", "replication_lag")):
        values |= replicas.observe(_member_lags(status, hello.get("arbiters", ())), time.monotonic())
    return Sample(values, missing_rights=tuple(missing), starts=starts)


def _member_lags(status: Mapping[str, Any], arbiters: Collection[str]) -> Lags:
    """Compute each secondary's lag from the output of `replSetGetStatus`.

    An unreachable member has no optime, so the time since its last heartbeat is used.
    """
    members = [member for member in status["members"] if member["name"] not in arbiters]
    newest = max(member["optimeDate"] for member in members if "optimeDate" in member)
    lags = {}
    for member in (member for member in members if member["stateStr"] != "PRIMARY"):
        field, until = ("optimeDate", newest) if member["health"] else ("lastHeartbeatRecv", status["date"])
        is_known = field in member and member[field].year > 1970
        lags[member["name"]] = (until - member[field]).total_seconds() if is_known else None
    return lags


class RedisCollector:
    """Collects Redis metrics from every master's INFO, and the metrics that applications report. Not thread-safe.

    Tiering's client library appends the applications' reports to a Redis stream.
    """

    def __init__(self, url: SecretStr, timeout_seconds: float) -> None:
        self._url = url
        self._timeout_seconds = timeout_seconds
        self._client: Any = None
        self._reports: deque[tuple[float, ClientReport]] = deque()
        self._last_id = ""
        self._replicas = ReplicaTracker("redis")

    def __call__(self) -> Sample:
        """Return the current Redis metrics, and the metrics that applications have reported."""
        try:
            return self._collect()
        except errors.TieringError:
            self.close()  # a cluster's client knows only the nodes that it last saw, and has forgotten the URL
            raise

    def _collect(self) -> Sample:
        with map_redis_errors("inspect", "Redis"):
            client = self._client = self._client or connect_redis(self._url, self._timeout_seconds)
            is_cluster = hasattr(client, "PRIMARIES")
            info = client.info(**({"target_nodes": client.PRIMARIES} if is_cluster else {}))
            nodes = (
                client.execute_command("CLUSTER NODES", target_nodes=client.get_primaries()[0]) if is_cluster else {}
            )
        masters = {"": info} if "redis_version" in info else info
        now = time.time()
        sample = _parse_info(masters)
        lags = _connected_replicas(masters)
        lags = {**self._lost_nodes(nodes, now), **lags} if is_cluster else self._replicas.with_missing(lags, now)
        self._read_reports(now)
        values = {**sample.values, **self._replicas.observe(lags, now), **aggregate_reports(self._reports, now)}
        return Sample(values, sample.counts)

    def _lost_nodes(self, nodes: Mapping[str, Any], now: float) -> Lags:
        """Return fallback replication lags for Redis Cluster nodes that should be replicating but may be disconnected.

        A failed node without hash slots, such as a replaced master, gets the seconds since it last responded. A known
        replica gets None, which means that its lag is unknown.
        """
        lags: dict[str, float | None] = {}
        for address, node in nodes.items():
            flags = node["flags"].split(",")
            heard_at = int(node["last_pong_rcvd"]) / 1000
            if "fail" in flags and not node["slots"]:
                lags[address] = max(0.0, now - heard_at) if heard_at else None
            elif "slave" in flags and address in self._replicas:
                lags[address] = None
        return lags

    def _read_reports(self, now: float) -> None:
        """Add the new reports, and drop those that are too old."""
        after = self._last_id or str(int((now - SHARE_SECONDS) * 1000))
        with map_redis_errors("read", STREAM):
            while entries := self._client.xrange(STREAM, min=f"({after}", count=STREAM_BATCH):
                after = self._last_id = entries[-1][0]
                for entry_id, fields in entries:
                    if (report := parse_report(fields.get(FIELD, ""))) is not None:
                        self._reports.append((int(entry_id.partition("-")[0]) / 1000, report))  # by Redis's clock
        while self._reports and now - self._reports[0][0] > SHARE_SECONDS:
            self._reports.popleft()

    def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            self._client.close()
            self._client = None


def _parse_info(masters: dict[str, dict[str, Any]]) -> Sample:
    shares = []
    values = {}
    counts = {}
    for name, info in masters.items():
        if limit := int(info.get("maxmemory", 0)):
            shares.append(int(info["used_memory"]) / limit)
        for count in ("evicted_keys", "expired_keys"):
            counts[Series(count, name)] = float(info.get(count, 0))
    if shares:
        values[Series("cache_memory_utilization")] = max(shares)
    return Sample(values, counts)


def _connected_replicas(masters: dict[str, dict[str, Any]]) -> Lags:
    """Return the lag of each replica in the masters' INFO output.

    A running backup appears with port 0, and is skipped. A replica that is still syncing shows lag 0, which is returned
    as None.
    """
    return {
        f"{replica['ip']}:{replica['port']}": float(replica["lag"]) if replica.get("state") == "online" else None
        for info in masters.values()
        for key, replica in info.items()
        if key.startswith("slave") and isinstance(replica, dict) and "lag" in replica and replica.get("port")
    }


class BucketCollector:
    """Measures storage latency: of a HeadBucket request, or of finding a backup directory's marker file."""

    def __init__(self, bucket: Bucket | BackupDirectory, name: str, reuse_seconds: float) -> None:
        self._bucket = bucket
        self._name = name
        self._has_client = False
        self._reuse_seconds = reuse_seconds if isinstance(bucket, Bucket) else 0.0
        self._sample = Sample()
        self._due_at = 0.0

    def __call__(self) -> Sample:
        """Measure one request's latency. Reuse the result for `reuse_seconds`, because S3 requests cost money."""
        if time.monotonic() < self._due_at:
            return self._sample
        began = time.perf_counter()
        self._bucket.require_bucket()
        seconds = time.perf_counter() - began
        if not self._has_client:  # the first measurement includes creating the client
            self._has_client = True
            return Sample()
        self._sample = Sample({Series("storage_latency", self._name): seconds})
        self._due_at = time.monotonic() + self._reuse_seconds
        return self._sample


def collect_disks(directories: Iterable[Path]) -> Sample:
    """Collect free space, I/O and fsync latency of the disks of these directories, or of their nearest parents."""
    values = {}
    counts = {}
    devices = {part.mountpoint: part.device for part in psutil.disk_partitions(all=True)}
    traffic = psutil.disk_io_counters(perdisk=True)
    mounts = {_mount_of(directory): directory for directory in directories}
    for mount, directory in mounts.items():
        name = str(mount)
        try:
            usage = psutil.disk_usage(name)
        except OSError:
            continue  # just unmounted, or not accessible
        values[Series("available_storage_space", name)] = float(usage.free)
        values[Series("storage_utilization", name)] = usage.percent / 100
        if (seconds := _measure_fsync(directory)) is not None:
            values[Series("storage_latency", f"disk {name}")] = seconds
        # With LVM or LUKS, /dev/mapper/x is a link to the dm-N that has the counters.
        if name in devices and (counters := traffic.get(Path(devices[name]).resolve().name)):
            counts[Series("disk_bytes", name)] = float(counters.read_bytes + counters.write_bytes)
            if hasattr(counters, "busy_time"):
                counts[Series("disk_busy_seconds", name)] = counters.busy_time / 1000
    return Sample(values, counts)


def _mount_of(directory: Path) -> Path:
    path = directory.absolute()
    while not path.exists() or not path.is_mount():
        path = path.parent
    return path


def _measure_fsync(directory: Path) -> float | None:
    """Time a small write and its fsync; None if the directory is not writable."""
    while not directory.exists():
        directory = directory.absolute().parent
    with suppress(OSError), tempfile.TemporaryFile(dir=directory) as file:
        began = time.perf_counter()
        file.write(bytes(PROBE_BYTES))
        file.flush()
        os.fsync(file.fileno())
        return time.perf_counter() - began
    return None
