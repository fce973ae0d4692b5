"""Judge servers by what they say of themselves: what works there, what does not, and what to do.

Pure, so that it can be tried with what servers say that nobody has at hand (RDS, Aurora, ElastiCache).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from tiering.model.servers import BucketFacts, MongoFacts, PostgresFacts, RedisFacts

POSTGRES_MIN, POSTGRES_BACKUP_MIN, POSTGRES_INCREMENT_MIN = 14, 15, 17
MONGO_MIN = 6
REDIS_MIN = (7, 0)


class Verdict(StrEnum):
    """What a remark means for the user; a problem has to be solved first, a limit can be lived with."""

    OK = "ok"
    LIMIT = "limit"
    PROBLEM = "problem"


@dataclass(frozen=True, slots=True)
class Remark:
    """One thing about one server.

    Attributes:
        server: `postgresql/main`, or a bucket or dataset.
        topic: `version`, `moves`, `backups` …
        remedy: what to do; empty where nothing is to do.
    """

    server: str
    topic: str
    verdict: Verdict
    text: str
    remedy: str = ""


def judge_postgres(server: str, facts: PostgresFacts) -> Iterator[Remark]:
    """Judge a PostgreSQL server: its version, whether units can move there, and whether it can be backed up."""
    major = facts.version // 10_000
    name = f"PostgreSQL {major}" + (f" with TimescaleDB {facts.timescaledb}" if facts.timescaledb else "")
    if major < POSTGRES_MIN:
        yield Remark(server, "version", Verdict.PROBLEM, name, f"Upgrade it: {POSTGRES_MIN} is the oldest that works.")
        return
    yield Remark(server, "version", Verdict.OK, name)
    problems = [*_against_moves(facts)]
    for text, remedy in problems:
        yield Remark(server, "moves", Verdict.PROBLEM, text, remedy)
    if not problems:
        yield Remark(server, "moves", Verdict.OK, "units can move")
    if facts.encoding != "UTF8":
        text = f"the database stores text as {facts.encoding}, and refuses the letters that this lacks"
        yield Remark(server, "text", Verdict.LIMIT, text, "Restore a dump of it into one with ENCODING 'UTF8'.")
    limits = [*_against_backups(facts, major)]
    for text, remedy in limits:
        yield Remark(server, "backups", Verdict.LIMIT, text, remedy)
    if not limits:
        yield Remark(server, "backups", Verdict.OK, "full, incremental, and every moment between")


def _against_moves(facts: PostgresFacts) -> Iterator[tuple[str, str]]:
    if facts.is_standby:
        yield "it is a standby, which only reads", "Put the primary's address into the URL."
    if facts.lost:
        lost = ", ".join(facts.lost)
        yield (
            f"a pooler keeps our settings from the server: {lost}",
            "Give the URL of the server itself: results and locks depend on these settings.",
        )
    if not facts.may_create:
        yield "our role may not create schemas", "GRANT CREATE ON DATABASE … TO …, as the database's owner."


def _against_backups(facts: PostgresFacts, major: int) -> Iterator[tuple[str, str]]:
    out = "Take `postgresql` out of the policy file's backup strategy."
    if facts.provider:
        yield f"{facts.provider} keeps the server's log to itself", f"Use its snapshots. {out}"
        return
    if major < POSTGRES_BACKUP_MIN:
        yield f"backups need PostgreSQL {POSTGRES_BACKUP_MIN}", f"Upgrade, or use pg_basebackup. {out}"
        return
    if not facts.may_replicate:
        yield "our role may not read the server's log", "ALTER ROLE … REPLICATION, as a superuser."
    if facts.wal_level == "minimal":
        yield "wal_level is minimal", "ALTER SYSTEM SET wal_level = replica, and restart the server."
    if facts.tablespaces:
        names = ", ".join(facts.tablespaces)
        yield (
            f"it has tablespaces of its own: {names}",
            "Move their tables: ALTER DATABASE … SET TABLESPACE pg_default.",
        )
    if major < POSTGRES_INCREMENT_MIN:
        yield (
            f"full ones and the log only: increments came with PostgreSQL {POSTGRES_INCREMENT_MIN}",
            "Nothing has to be done: scheduled increments are passed over.",
        )
    elif facts.summarize_wal != "on":
        yield "no increments: summarize_wal is off", "ALTER SYSTEM SET summarize_wal = on; SELECT pg_reload_conf()."
    if facts.slot_keeps == "-1":
        yield (
            "if our log stream stands still, the server keeps its log until the disk is full",
            "ALTER SYSTEM SET max_slot_wal_keep_size = '8GB', or what the disk can spare; SELECT pg_reload_conf().",
        )
    if facts.programs != major:
        found = f"programs of PostgreSQL {facts.programs}" if facts.programs else "no programs of PostgreSQL"
        yield f"proofs and restores do not run here: {found}", f"Install PostgreSQL {major} on this machine."


def judge_mongo(server: str, facts: MongoFacts) -> Iterator[Remark]:
    """Judge a MongoDB server."""
    name, major = f"MongoDB {facts.version}", int(facts.version.split(".")[0])
    if major < MONGO_MIN:
        yield Remark(server, "version", Verdict.LIMIT, name, f"{MONGO_MIN} is the oldest that this is tested with.")
    else:
        yield Remark(server, "version", Verdict.OK, name)
    if not facts.replica_set:
        text = "a server by itself has no transactions and no log: documents do not move, and are not backed up"
        yield Remark(server, "moves", Verdict.PROBLEM, text, "Start it with --replSet rs0, then rs.initiate().")
        return
    yield Remark(server, "moves", Verdict.OK, "documents can move")
    if facts.oplog:
        remedy = (
            "Grant the role `backup`, or `read` on `local` and `config`. Atlas Flex has no oplog: use its snapshots."
        )
        yield Remark(server, "backups", Verdict.LIMIT, f"we may not read its log: {facts.oplog}", remedy)
    elif facts.time_series:
        text = f"time-series collections keep the whole server from being backed up: {', '.join(facts.time_series)}"
        remedy = "Keep the series in ordinary collections, or back the server up with its vendor's tool."
        yield Remark(server, "backups", Verdict.LIMIT, text, remedy)
    else:
        yield Remark(server, "backups", Verdict.OK, "full, and every moment since")


def judge_redis(server: str, facts: RedisFacts) -> Iterator[Remark]:
    """Judge a Redis, or what speaks its language."""
    numbers = tuple(int(part) for part in facts.version.split()[-1].split(".")[:2])
    if numbers < REDIS_MIN:
        remedy = f"Upgrade it: {'.'.join(map(str, REDIS_MIN))} is the oldest that works."
        yield Remark(server, "version", Verdict.PROBLEM, facts.version, remedy)
        return
    yield Remark(server, "version", Verdict.OK, facts.version + (", a cluster" if facts.is_cluster else ""))
    if facts.eviction.startswith("allkeys") and facts.bytes_max:
        remedy = "Set maxmemory-policy to volatile-lru: then it drops only keys that have a time to live."
        text = f"when it is full, it drops sessions as well as cached values ({facts.eviction})"
        yield Remark(server, "sessions", Verdict.LIMIT, text, remedy)
    else:
        yield Remark(server, "sessions", Verdict.OK, "kept until they end")
    if "psync" in facts.missing:
        remedy = "Use the provider's snapshots, and take `redis` out of the policy file's backup strategy."
        yield Remark(server, "backups", Verdict.LIMIT, "this service lets nobody replicate", remedy)
    elif facts.ending_fields:
        text = f"Valkey sends its {facts.ending_fields} hashes with fields that end one by one to Valkey only"
        remedy = "Let these hashes end as a whole (EXPIRE), or use the server's own snapshots."
        yield Remark(server, "backups", Verdict.LIMIT, text, remedy)
    else:
        yield Remark(server, "backups", Verdict.OK, "snapshots")


def check_bucket(bucket: str, use: str, facts: BucketFacts) -> Iterator[Remark]:
    """Judge a bucket by what it is for: `lake`, `backup` or `files`."""
    server = f"s3/{bucket}"
    if not facts.exists:
        remedy = "`tiering install` creates it, or create it where you create buckets."
        yield Remark(server, use, Verdict.PROBLEM, "there is no such bucket", remedy)
    elif use == "backup" and facts.lock:
        text = f"everything written there is locked for {facts.lock}, also signs of life and what was merged"
        remedy = "Nothing has to be done: it goes later, and takes room until then."
        yield Remark(server, use, Verdict.LIMIT, text, remedy)
    elif use == "files" and not facts.is_versioned:
        remedy = "Switch versioning on: `tiering install` does it."
        yield Remark(server, use, Verdict.PROBLEM, "it keeps no versions, so a file that changes is lost", remedy)
    else:
        yield Remark(server, use, Verdict.OK, "with versions" if facts.is_versioned else "there")
