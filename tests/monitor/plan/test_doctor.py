"""The doctor's findings for given server facts, including those of managed services."""

from __future__ import annotations

import pytest

from tiering.model.backup import StoreName, StoreStrategy
from tiering.model.servers import BucketFacts, MongoFacts, PostgresFacts, RedisFacts
from tiering.monitor.plan.doctor import DoctorVerdict, check_bucket, check_mongo, check_postgres, check_redis
from tiering.policy.backups import parse_strategy

PHYSICAL_BACKUPS = StoreStrategy(StoreName.POSTGRESQL, (), {}, None)
HEALTHY = (
    check_postgres("pg", PostgresFacts(180001, programs=18)),
    check_mongo("mongo", MongoFacts("8.0.4")),
    check_redis("redis", RedisFacts("Redis 7.2.5")),
    check_redis("redis", RedisFacts("Valkey 9.1.2", eviction="volatile-lru", bytes_max=1 << 30)),
    check_bucket("b", "lake", BucketFacts(True)),
    check_bucket("b", "files", BucketFacts(True, is_versioned=True)),
)
UNHEALTHY = {
    "PostgreSQL 13": (check_postgres("pg", PostgresFacts(130014)), DoctorVerdict.PROBLEM, "version 14 or later"),
    "PostgreSQL 19": (check_postgres("pg", PostgresFacts(190000, programs=19)), DoctorVerdict.LIMIT, "version is 18"),
    "TimescaleDB 2.30": (
        check_postgres("pg", PostgresFacts(180001, programs=18, timescaledb="2.30.0-dev")),
        DoctorVerdict.PROBLEM,
        "Upgrade to 2.32.3",
    ),
    "TimescaleDB 2.33": (
        check_postgres("pg", PostgresFacts(180001, programs=18, timescaledb="2.33.0")),
        DoctorVerdict.LIMIT,
        "version is 2.32",
    ),
    "MongoDB 8.2": (check_mongo("mongo", MongoFacts("8.2.1")), DoctorVerdict.LIMIT, "version is 8.0"),
    "Redis 9": (check_redis("redis", RedisFacts("Redis 9.0.0")), DoctorVerdict.LIMIT, "version is 8"),
    "hidden eviction": (
        check_redis("redis", RedisFacts("Redis 7.1.0", eviction="")),
        DoctorVerdict.NOT_CHECKED,
        "allkeys",
    ),
    "RDS": (
        check_postgres("pg", PostgresFacts(170002, provider="Amazon RDS", may_replicate=False, programs=17)),
        DoctorVerdict.LIMIT,
        "Use your provider's snapshots",
    ),
    "PostgreSQL 16": (check_postgres("pg", PostgresFacts(160002, programs=16)), DoctorVerdict.LIMIT, "are skipped"),
    "other programs": (check_postgres("pg", PostgresFacts(170002, programs=18)), DoctorVerdict.LIMIT, "PostgreSQL 17"),
    "other programs on a machine that takes backups": (
        check_postgres("pg", PostgresFacts(170002, programs=18), PHYSICAL_BACKUPS, has_backup_key=True),
        DoctorVerdict.PROBLEM,
        "PostgreSQL 17",
    ),
    "other programs on a machine without the key": (
        check_postgres("pg", PostgresFacts(170002, programs=18), PHYSICAL_BACKUPS),
        DoctorVerdict.LIMIT,
        "PostgreSQL 17",
    ),
    "an unbounded slot": (
        check_postgres("pg", PostgresFacts(180001, programs=18, slot_keeps="-1")),
        DoctorVerdict.LIMIT,
        "max_slot_wal_keep",
    ),
    "a standby": (
        check_postgres("pg", PostgresFacts(180001, is_standby=True, programs=18)),
        DoctorVerdict.PROBLEM,
        "prim",
    ),
    "a pooler": (
        check_postgres("pg", PostgresFacts(180001, lost=("TimeZone",), programs=18)),
        DoctorVerdict.PROBLEM,
        "directly to the server",
    ),
    "LATIN1": (
        check_postgres("pg", PostgresFacts(180001, encoding="LATIN1", programs=18)),
        DoctorVerdict.LIMIT,
        "ENCODING 'UTF8'",
    ),
    "a standalone mongod": (
        check_mongo("mongo", MongoFacts("7.0.1", replica_set="")),
        DoctorVerdict.LIMIT,
        "rs.initiate",
    ),
    "Atlas": (check_mongo("mongo", MongoFacts("8.0.4", oplog="not allowed")), DoctorVerdict.LIMIT, "role `backup`"),
    "time series": (
        check_mongo("mongo", MongoFacts("8.0.4", time_series=("a.b",))),
        DoctorVerdict.LIMIT,
        "the role `backup`",
    ),
    "ElastiCache": (
        check_redis("redis", RedisFacts("Redis 7.1.0", missing=("psync", "config"))),
        DoctorVerdict.LIMIT,
        "provider's snap",
    ),
    "a restricted Redis user": (
        check_redis("redis", RedisFacts("Redis 7.1.0", may_replicate=False)),
        DoctorVerdict.LIMIT,
        "docs/optional/client.md",
    ),
    "per-field expiry": (
        check_redis("redis", RedisFacts("Valkey 9.1.2", ending_fields=3)),
        DoctorVerdict.LIMIT,
        "hashes as a whole",
    ),
    "a full cache": (
        check_redis("redis", RedisFacts("Redis 7.1.0", eviction="allkeys-lru", bytes_max=1)),
        DoctorVerdict.LIMIT,
        "volatile",
    ),
    "a locked backup bucket": (
        check_bucket("b", "backup", BucketFacts(True, True, "30 days")),
        DoctorVerdict.LIMIT,
        "can be deleted",
    ),
    "no free slot": (
        check_postgres("pg", PostgresFacts(180001, programs=18, has_slot=False)),
        DoctorVerdict.LIMIT,
        "_slots",
    ),
    "no WAL sender": (
        check_postgres("pg", PostgresFacts(180001, programs=18, replication="too many")),
        DoctorVerdict.LIMIT,
        "_senders",
    ),
    "two WAL senders": (
        check_postgres("pg", PostgresFacts(180001, programs=18, wal_senders=2)),
        DoctorVerdict.LIMIT,
        "4 of max_wal_senders",
    ),
    "no bucket": (check_bucket("b", "lake", BucketFacts(False)), DoctorVerdict.PROBLEM, "tiering install"),
}


def test_healthy_servers_need_nothing() -> None:
    remarks = [remark for findings in HEALTHY for remark in findings]
    assert len(remarks) == 14
    assert {(remark.verdict, remark.remedy) for remark in remarks} == {(DoctorVerdict.OK, "")}


@pytest.mark.parametrize("case", UNHEALTHY)
def test_every_finding_has_a_remedy(case: str) -> None:
    findings, verdict, remedy = UNHEALTHY[case]
    (remark,) = [remark for remark in findings if remark.verdict is not DoctorVerdict.OK]
    assert remark.verdict is verdict
    assert remedy in remark.remedy


def test_a_missing_privilege_is_no_reason_to_give_up_pitr() -> None:
    policy = "backup_strategy: {postgresql: {full: every 4h, log: continuous, retention: 7d}}"
    rules = parse_strategy(policy, "policies.yaml").of(StoreName.POSTGRESQL)
    remarks = check_postgres("pg", PostgresFacts(180001, may_replicate=False, programs=18), rules)
    first, second = (remark.remedy for remark in remarks if remark.remedy)
    assert first.startswith("To get PITR, follow the next finding.")
    assert "REPLICATION" in second
