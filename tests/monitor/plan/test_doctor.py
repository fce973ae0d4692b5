"""What the doctor says of servers that nobody has at hand, from what they say of themselves."""

from __future__ import annotations

import pytest

from tiering.model.servers import BucketFacts, MongoFacts, PostgresFacts, RedisFacts
from tiering.monitor.plan.doctor import Verdict, check_bucket, judge_mongo, judge_postgres, judge_redis

HEALTHY = (
    judge_postgres("pg", PostgresFacts(180001, programs=18)),
    judge_mongo("mongo", MongoFacts("8.0.4")),
    judge_redis("redis", RedisFacts("Redis 7.2.5")),
    judge_redis("redis", RedisFacts("Valkey 9.1.2", eviction="volatile-lru", bytes_max=1 << 30)),
    check_bucket("b", "lake", BucketFacts(True)),
    check_bucket("b", "files", BucketFacts(True, is_versioned=True)),
)
SICK = {
    "PostgreSQL 13": (judge_postgres("pg", PostgresFacts(130014)), Verdict.PROBLEM, "14 is the oldest"),
    "RDS": (
        judge_postgres("pg", PostgresFacts(170002, provider="Amazon RDS", may_replicate=False, programs=17)),
        Verdict.LIMIT, "Use its snapshots",
    ),
    "PostgreSQL 16": (judge_postgres("pg", PostgresFacts(160002, programs=16)), Verdict.LIMIT, "are passed over"),
    "other programs": (judge_postgres("pg", PostgresFacts(170002, programs=18)), Verdict.LIMIT, "PostgreSQL 17"),
    "an unbounded slot": (
        judge_postgres("pg", PostgresFacts(180001, programs=18, slot_keeps="-1")), Verdict.LIMIT, "max_slot_wal_keep",
    ),
    "a standby": (judge_postgres("pg", PostgresFacts(180001, is_standby=True, programs=18)), Verdict.PROBLEM, "prim"),
    "a pooler": (
        judge_postgres("pg", PostgresFacts(180001, lost=("TimeZone",), programs=18)), Verdict.PROBLEM, "server itself",
    ),
    "LATIN1": (
        judge_postgres("pg", PostgresFacts(180001, encoding="LATIN1", programs=18)), Verdict.LIMIT, "ENCODING 'UTF8'",
    ),
    "a lone mongod": (judge_mongo("mongo", MongoFacts("7.0.1", replica_set="")), Verdict.PROBLEM, "rs.initiate"),
    "Atlas": (judge_mongo("mongo", MongoFacts("8.0.4", oplog="not allowed")), Verdict.LIMIT, "role `backup`"),
    "time series": (judge_mongo("mongo", MongoFacts("8.0.4", time_series=("a.b",))), Verdict.LIMIT, "ordinary coll"),
    "ElastiCache": (
        judge_redis("redis", RedisFacts("Redis 7.1.0", missing=("psync", "config"))), Verdict.LIMIT, "provider's snap",
    ),
    "fields that end": (
        judge_redis("redis", RedisFacts("Valkey 9.1.2", ending_fields=3)), Verdict.LIMIT, "end as a whole",
    ),
    "a full cache": (
        judge_redis("redis", RedisFacts("Redis 7.1.0", eviction="allkeys-lru", bytes_max=1)), Verdict.LIMIT, "volatile",
    ),
    "a locked backup bucket": (
        check_bucket("b", "backup", BucketFacts(True, True, "30 days")), Verdict.LIMIT, "it goes later",
    ),
    "no bucket": (check_bucket("b", "lake", BucketFacts(False)), Verdict.PROBLEM, "tiering install"),
}  # fmt: skip


def test_healthy_servers_need_nothing() -> None:
    remarks = [remark for judged in HEALTHY for remark in judged]
    assert len(remarks) == 14
    assert {(remark.verdict, remark.remedy) for remark in remarks} == {(Verdict.OK, "")}


@pytest.mark.parametrize("case", SICK)
def test_what_is_wrong_comes_with_what_to_do(case: str) -> None:
    judged, verdict, remedy = SICK[case]
    (remark,) = [remark for remark in judged if remark.verdict is not Verdict.OK]
    assert remark.verdict is verdict
    assert remedy in remark.remedy
