"""Decide from a server's version and settings which of Tiering's features work there, and how to fix the rest.

This module does no I/O, so it can be tested with the settings of managed services such as RDS, Aurora and ElastiCache.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from tiering.backup.plan import PHYSICAL_VERSION_MIN, find_physical_obstacle, takes_logical_backups
from tiering.model.backup import BackupMethod, StoreStrategy
from tiering.model.buckets import server_name
from tiering.model.servers import BucketFacts, MongoFacts, PostgresFacts, RedisFacts
from tiering.model.text import plural
from tiering.policy.backups import longest_backup_gap

POSTGRES_MIN = 14
POSTGRES_INCREMENTAL_MIN = 17
MONGO_MIN = 6
REDIS_MIN = (7, 0)
NEWEST_TESTED = {"PostgreSQL": (18,), "TimescaleDB": (2, 32), "MongoDB": (8, 0), "Redis": (8, 8), "Valkey": (9,)}
"""The newest release series of each server in docs/reference/servers.md."""

WAL_SENDERS_MIN = 4
"""The WAL senders that backups need: two for the archiver, one for a base backup, and one for its WAL."""

_NO_PROGRAMS = "backups cannot be verified or restored here"
_SENDERS_REMEDY = f"Backups need {WAL_SENDERS_MIN} of max_wal_senders. Raise it, and restart the server."
LOGICAL_REMEDY = "In backup_strategy.postgresql, write `method: logical`, and remove `log` and `incremental`."


class DoctorVerdict(StrEnum):
    """The severity of a `tiering doctor` finding. PROBLEM must be fixed, while LIMIT only restricts a feature.

    OK is used only for something that was actually tested, and the finding's text says what that was.
    """

    OK = "ok"
    NOT_CHECKED = "not checked"
    LIMIT = "limit"
    PROBLEM = "problem"


@dataclass(frozen=True, slots=True)
class DoctorRemark:
    """One finding of `tiering doctor` about one server, bucket or table.

    Attributes:
        server: What the finding is about: a server such as `postgresql/main`, a bucket or a table.
        topic: The aspect that was checked, such as `version`, `moves` or `backups`.
        remedy: What the operator should do. It is empty if no action is needed.
    """

    server: str
    topic: str
    verdict: DoctorVerdict
    text: str
    remedy: str = ""


def summarize_faults(
    server: str, topic: str, verdict: DoctorVerdict, faults: Iterable[tuple[str, str]], ok_text: str
) -> list[DoctorRemark]:
    """Return a finding for each fault (a text and a remedy), or a single OK finding if there is none."""
    return [DoctorRemark(server, topic, verdict, *fault) for fault in faults] or [
        DoctorRemark(server, topic, DoctorVerdict.OK, ok_text)
    ]


def _check_tested(server: str, product: str, version: tuple[int, ...], text: str) -> DoctorRemark:
    newest = NEWEST_TESTED[product]
    if version[: len(newest)] <= newest:
        return DoctorRemark(server, "version", DoctorVerdict.OK, text)
    remedy = f"The newest tested version is {'.'.join(map(str, newest))}. Upgrade Tiering, or try it on a copy first."
    return DoctorRemark(server, "version", DoctorVerdict.LIMIT, f"{text}: this version is untested", remedy)


def check_postgres(
    server: str, facts: PostgresFacts, rules: StoreStrategy | None = None, *, has_backup_key: bool = False
) -> Iterator[DoctorRemark]:
    """Check a PostgreSQL server's version, and whether it supports moves and backups.

    A machine without the backup key takes no backups, so it does not need the server's programs.
    """
    major = facts.version // 10_000
    name = f"PostgreSQL {major}" + (f" with TimescaleDB {facts.timescaledb}" if facts.timescaledb else "")
    if major < POSTGRES_MIN:
        yield DoctorRemark(
            server, "version", DoctorVerdict.PROBLEM, name, f"Upgrade to version {POSTGRES_MIN} or later."
        )
        return
    version_remark = _check_tested(server, "PostgreSQL", (major,), name)
    if facts.timescaledb and version_remark.verdict is DoctorVerdict.OK:
        version = tuple(map(int, re.findall(r"\d+", facts.timescaledb)))
        version_remark = _check_tested(server, "TimescaleDB", version, name)
        if (2, 28, 1) <= version < (2, 32):  # TimescaleDB's issue 10902
            text = f"{name}: an UPDATE or DELETE of a hypertable can skip a row that another session is updating"
            version_remark = DoctorRemark(server, "version", DoctorVerdict.PROBLEM, text, "Upgrade to 2.32.3 or later.")
    yield version_remark
    ok_text = "the server is a primary, keeps session settings, and lets Tiering's role create schemas"
    yield from summarize_faults(server, "moves", DoctorVerdict.PROBLEM, _move_problems(facts), ok_text)
    if facts.encoding != "UTF8":
        text = f"the database's encoding is {facts.encoding}, so it rejects characters outside that encoding"
        if facts.encoding == "SQL_ASCII":
            text = "the database's encoding is SQL_ASCII, so a time range is quarantined if its text is not UTF-8"
        yield DoctorRemark(
            server,
            "text",
            DoctorVerdict.LIMIT,
            text,
            "Dump the database, and restore it into a database with ENCODING 'UTF8'.",
        )
    if rules and rules.pgbackrest:  # which needs no replication connection
        return
    if rules and takes_logical_backups(facts, rules):
        hours = longest_backup_gap(replace(rules, schedules=rules.schedules[:1])).total_seconds() / 3600
        cause = "the policy says so" if rules.method is BackupMethod.LOGICAL else find_physical_obstacle(facts)
        text = f"logical, because {cause}: no PITR, and a recovery loses up to {hours:g} h of writes"
        if rules.log_window is None and len(rules.schedules) == 1:
            yield DoctorRemark(server, "backups", DoctorVerdict.OK, text)
            return
        remedy = f"To get PITR, follow the next finding. If you do not need PITR: {LOGICAL_REMEDY}"
        yield DoctorRemark(server, "backup method", DoctorVerdict.LIMIT, text, remedy)
    needs_programs = has_backup_key and rules and not takes_logical_backups(facts, rules)
    ok_text = "ready for full and incremental backups and PITR"
    for remark in summarize_faults(server, "backups", DoctorVerdict.LIMIT, _backup_limits(facts, major), ok_text):
        # Without the programs, every backup ends with an error, and no recovery is possible.
        is_problem = needs_programs and remark.text.startswith(_NO_PROGRAMS)
        yield replace(remark, verdict=DoctorVerdict.PROBLEM) if is_problem else remark


def _move_problems(facts: PostgresFacts) -> Iterator[tuple[str, str]]:
    if facts.is_standby:
        yield "the server is a read-only standby", "Use the primary's address in the URL."
    if facts.lost:
        text = f"a connection pooler drops Tiering's session settings: {', '.join(facts.lost)}"
        yield (
            text,
            (
                "Connect Tiering directly to the server, because it needs these settings for correct results and "
                "locks. Your applications may still use a pooler."
            ),
        )
    if not facts.may_create:
        yield "Tiering's role cannot create schemas", "As the database's owner, run GRANT CREATE ON DATABASE … TO …."


def _backup_limits(facts: PostgresFacts, major: int) -> Iterator[tuple[str, str]]:
    obstacle = find_physical_obstacle(facts)
    if facts.provider and obstacle:
        yield obstacle, f"Use your provider's snapshots for PITR. {LOGICAL_REMEDY}"
        return
    if obstacle and major < PHYSICAL_VERSION_MIN:
        yield obstacle, f"To get PITR, upgrade PostgreSQL. Until then: {LOGICAL_REMEDY}"
        return
    if obstacle and facts.is_pooled:
        yield obstacle, f"To get PITR, connect to the server without the pooler. Until then: {LOGICAL_REMEDY}"
        return
    yield from _backup_rights(facts)
    if facts.wal_level == "minimal":
        yield "wal_level is minimal", "ALTER SYSTEM SET wal_level = replica, and restart the server."
    if facts.tablespaces:
        text = f"the server has additional tablespaces: {', '.join(facts.tablespaces)}"
        yield text, "Move their tables: ALTER DATABASE … SET TABLESPACE pg_default."
    if major < POSTGRES_INCREMENTAL_MIN:
        text = f"full backups and PITR only: incremental backups need PostgreSQL {POSTGRES_INCREMENTAL_MIN}"
        yield text, "No action is needed: scheduled incremental backups are skipped."
    elif facts.summarize_wal != "on":
        text = "no incremental backups: summarize_wal is off"
        yield text, "ALTER SYSTEM SET summarize_wal = on; SELECT pg_reload_conf()."
    if facts.slot_keeps == "-1":
        yield (
            "if WAL archiving stalls, the replication slot retains WAL until the disk is full",
            "ALTER SYSTEM SET max_slot_wal_keep_size = '8GB', or what the disk can spare; SELECT pg_reload_conf().",
        )
    if facts.programs != major:
        status = f"PostgreSQL {facts.programs} is installed" if facts.programs else "PostgreSQL is not installed"
        yield f"{_NO_PROGRAMS}: {status}", f"Install PostgreSQL {major} on this machine."


def _backup_rights(facts: PostgresFacts) -> Iterator[tuple[str, str]]:
    if not facts.may_replicate:
        yield "Tiering's role cannot stream the WAL", f"As a superuser, run `ALTER ROLE {facts.role} REPLICATION`."
    for grant in facts.grants:
        yield f"backups need {grant}", f"As a superuser, run `GRANT {grant} TO {facts.role}`."
    if "pg_hba.conf" in facts.replication:
        hba_rule = (
            f"host replication {facts.role} {facts.client}" if facts.client else f"local replication {facts.role}"
        )
        remedy = f"Put `{hba_rule} scram-sha-256` first in pg_hba.conf, and run `SELECT pg_reload_conf()`."
        yield "pg_hba.conf does not allow Tiering's replication connections", remedy
    elif facts.replication and facts.may_replicate:
        yield f"the server refuses replication connections: {facts.replication}", _SENDERS_REMEDY
    elif facts.wal_senders < WAL_SENDERS_MIN:
        yield f"too few WAL senders are free for a backup beside the archiver: {facts.wal_senders}", _SENDERS_REMEDY
    if not facts.has_slot:
        yield "no replication slot is free for WAL archiving", "Raise max_replication_slots, and restart the server."


def check_mongo_version(server: str, facts: MongoFacts) -> DoctorRemark:
    """Report a MongoDB version that is older or newer than the tested ones."""
    name = f"MongoDB {facts.version}"
    version = tuple(int(part) for part in facts.version.split(".")[:2])
    if version[0] < MONGO_MIN:
        return DoctorRemark(server, "version", DoctorVerdict.LIMIT, name, f"The oldest tested version is {MONGO_MIN}.")
    return _check_tested(server, "MongoDB", version, name)


def check_mongo(server: str, facts: MongoFacts) -> Iterator[DoctorRemark]:
    """Check a MongoDB server's version, and whether it supports moves and backups."""
    yield check_mongo_version(server, facts)
    ok_text = "the server accepts writes, and Tiering's user may write to its databases"
    yield from summarize_faults(server, "moves", DoctorVerdict.LIMIT, _mongo_move_limits(facts), ok_text)
    if not facts.is_router:  # which the backup's own preconditions refuse
        ok_text = "ready for full backups and PITR"
        yield from summarize_faults(server, "backups", DoctorVerdict.LIMIT, _mongo_backup_limits(facts), ok_text)


def _mongo_move_limits(facts: MongoFacts) -> Iterator[tuple[str, str]]:
    if not facts.is_primary:
        yield "no documents can move, because the server is not the primary", "Name the replica set in the URL."
    for database in facts.unwritable:
        yield (
            f"Tiering's user lacks rights that moves need on {database}",
            "Grant the user the role `readWrite` on that database.",
        )


def _mongo_backup_limits(facts: MongoFacts) -> Iterator[tuple[str, str]]:
    if not facts.replica_set:
        text = (
            "a standalone server has no oplog, so only full backups are possible, and they are not consistent to one "
            "point in time"
        )
        yield text, "Start MongoDB with --replSet rs0, and with --keyFile if it has users. Then run rs.initiate()."
    if facts.roles:
        user, database = map(json.dumps, facts.user)
        roles = json.dumps([{"role": role, "db": on} for role, on in facts.roles])
        text = f"Tiering's user lacks the rights of {' and '.join(f'{role} on {on}' for role, on in facts.roles)}"
        yield text, f"As an administrator, run `db.getSiblingDB({database}).grantRolesToUser({user}, {roles})`."
    if facts.oplog and facts.replica_set:
        remedy = "Grant the user the role `backup`. Atlas Flex has no oplog, so use its snapshots instead."
        yield f"Tiering's user cannot read the oplog: {facts.oplog}", remedy
    if facts.time_series:
        text = f"backups cannot read these time series collections: {', '.join(facts.time_series)}"
        yield text, "Grant the user the role `backup`. From MongoDB 9 on, use its vendor's tool for them."


def check_redis(server: str, facts: RedisFacts) -> Iterator[DoctorRemark]:
    """Check a Redis or compatible server's version, and whether it supports sessions and backups."""
    version = tuple(int(part) for part in facts.version.split()[-1].split(".")[:2])
    if version < REDIS_MIN:
        remedy = f"Upgrade to version {'.'.join(map(str, REDIS_MIN))} or later."
        yield DoctorRemark(server, "version", DoctorVerdict.PROBLEM, facts.version, remedy)
        return
    name = facts.version + (", a cluster" if facts.is_cluster else "")
    yield _check_tested(server, facts.version.split()[0], version, name)
    if not facts.eviction:
        remedy = "Check with the provider that maxmemory-policy does not begin with allkeys."
        yield DoctorRemark(
            server, "sessions", DoctorVerdict.NOT_CHECKED, "the server hides its eviction policy", remedy
        )
    elif facts.eviction.startswith("allkeys") and facts.bytes_max:
        remedy = "Set maxmemory-policy to volatile-lru, which evicts only keys that have a TTL."
        text = f"when Redis is full, it evicts sessions as well as cached values ({facts.eviction})"
        yield DoctorRemark(server, "sessions", DoctorVerdict.LIMIT, text, remedy)
    else:
        yield DoctorRemark(server, "sessions", DoctorVerdict.OK, "the eviction policy keeps sessions until they expire")
    if "psync" in facts.missing:
        remedy = "Use the provider's snapshots, and remove `redis` from the policy file's backup strategy."
        yield DoctorRemark(
            server, "backups", DoctorVerdict.LIMIT, "this service does not allow replication (PSYNC)", remedy
        )
    elif not facts.may_replicate:
        remedy = "On every node, add `+replconf +psync +config|get` to the user with ACL SETUSER."
        remedy += " If it lacks more than the admin commands, give it the rules of docs/optional/client.md."
        yield DoctorRemark(server, "backups", DoctorVerdict.LIMIT, "Tiering's user is not allowed to replicate", remedy)
    elif facts.ending_fields:
        hashes = plural(facts.ending_fields, "hash", "hashes")
        text = f"the server has {hashes} with per-field expiry, which Valkey replicates only to Valkey"
        remedy = "Expire these hashes as a whole (EXPIRE), or use the server's own snapshots."
        yield DoctorRemark(server, "backups", DoctorVerdict.LIMIT, text, remedy)
    else:
        yield DoctorRemark(server, "backups", DoctorVerdict.OK, "every master lets Tiering's user request a snapshot")


def check_test_program(server: str, version_text: str, program: tuple[str, tuple[int, ...]]) -> Iterator[DoctorRemark]:
    """Report a Redis or MongoDB server that is too new for the program that restores its backups.

    `version_text` is the server's, such as "Redis 8.10.1", and `program` is a product with its version.
    """
    product = version_text.split()[0]
    version = tuple(map(int, re.findall(r"\d+", version_text)[:2]))
    own_product, own_version = program
    own_text = f"{own_product} {'.'.join(map(str, own_version))}"
    name = "mongod" if product == "MongoDB" else "redis-server"
    remedy = f"Put the `{name}` of {version_text} first on PATH, and set TIERING_SERVERS_PREFER_PATH=true."
    if product == "MongoDB" and version[0] > own_version[0]:
        text = f"test restores and drills use {own_text}, which may reject the data of {version_text}"
        yield DoctorRemark(server, "programs", DoctorVerdict.LIMIT, text, remedy)
    # Valkey sends Tiering its snapshots in the format of Redis 7.2, and loads no later format.
    loaded = _first_with_format(own_version[:2]) if own_product == "Redis" else (7, 2)
    if product == "Redis" and _first_with_format(version) > loaded:
        text = f"restores, test restores and drills fail, because {own_text} cannot load snapshots of {version_text}"
        yield DoctorRemark(server, "programs", DoctorVerdict.PROBLEM, text, remedy)


def _first_with_format(version: tuple[int, ...]) -> tuple[int, ...]:
    """Return the first Redis release that wrote this release's RDB format. Later ones may each have a new format."""
    return (7, 4) if (7, 4) <= version <= (8, 4) else version


def check_bucket(
    bucket: str, use: str, facts: BucketFacts, locked: Sequence[str] = (), *, needs_versions: bool = True
) -> Iterator[DoctorRemark]:
    """Check that a bucket exists, and has the versioning and Object Lock settings that its use requires.

    `use` is `lake` (Parquet files), `backup` or `files`. `locked` lists the datasets with `lock: true`.
    """
    server = server_name(bucket)
    if not facts.exists:
        remedy = f"Run `tiering {'backups init' if use == 'backup' else 'install'}`, or create the bucket yourself."
        yield DoctorRemark(server, use, DoctorVerdict.PROBLEM, "there is no such bucket", remedy)
    elif use == "lake" and locked and not facts.is_lockable:
        text = f"the bucket has no Object Lock, so {', '.join(locked)} cannot move to the cold tier"
        remedy = "Run `tiering install --enable-object-lock`, which cannot be undone; or remove `lock` from the policy."
        yield DoctorRemark(server, use, DoctorVerdict.PROBLEM, text, remedy)
    elif use == "lake":
        text = (
            "has Object Lock"
            if facts.is_lockable
            else "no Object Lock: only access rights protect the checksums of the audit trail"
        )
        yield DoctorRemark(server, use, DoctorVerdict.OK, text)
    elif use == "backup" and facts.lock:
        text = f"Object Lock retains every object for {facts.lock}, including lease renewals and merged WAL ranges"
        remedy = "No action is needed: they use space until they can be deleted."
        yield DoctorRemark(server, use, DoctorVerdict.LIMIT, text, remedy)
    elif use == "files" and needs_versions and not facts.is_versioned:
        remedy = (
            "Enable versioning on the bucket. `tiering install` enables it if the S3 server supports it and the "
            "bucket's location has no prefix."
        )
        yield DoctorRemark(
            server, use, DoctorVerdict.PROBLEM, "the bucket is not versioned, so an overwritten file is lost", remedy
        )
    else:
        yield DoctorRemark(server, use, DoctorVerdict.OK, "versioned" if facts.is_versioned else "exists")
