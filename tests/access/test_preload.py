"""Predictive preloading on real stores: from logged reads to predictions, and the reasons to reject a model."""

from __future__ import annotations

import gzip
import hashlib
import io
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, date, datetime, time, timedelta
from typing import Any

import numpy as np
import pytest
from sklearn.ensemble import HistGradientBoostingClassifier

from tests.access.desk import Day, SimulatedTraders
from tests.support.setups.access_client import one_redis
from tests.support.setups.table_dataset import POLICIES
from tiering import errors
from tiering.access.plan.calendars import ZONES
from tiering.access.preload import fit as preload_fit
from tiering.access.preload import model as preload
from tiering.access.preload import reads as preload_log
from tiering.access.preload.keys import SlotTtls, day_before, habit_of, key_of, trading_hours_for
from tiering.access.preload.plan.habits import FEATURES, ReadHabits
from tiering.access.preload.plan.model import ModelScores, PreloadModel, rejection_reason
from tiering.embedded import Stack
from tiering.lifecycle.sweep import leftovers
from tiering.policy.parser import parse_policies
from tiering.stores.opening import Stores, open_stores
from tiering.stores.redis import reads
from tiering.stores.redis.reads import model_objects

FIRST = date(2026, 3, 4)
DAYS = 16
NOW = datetime(2026, 3, 20, 9, 0, tzinfo=ZONES["CN"])
DESK = {"symbols": 60, "people": 16, "sectors": 4, "news_a_day": 1.0}


@pytest.fixture(scope="module")
def world(stack: Stack) -> Iterator[Stores]:
    """Stores with a private Redis and bucket."""
    stack.s3.client().create_bucket(Bucket="preload-lake", ObjectLockEnabledForBucket=True)
    with one_redis() as redis:
        ours = stack.settings().model_copy(update={"lake_bucket": "preload-lake", "redis_url": redis.url})
        policies = parse_policies(POLICIES.read_text(), str(POLICIES))
        with open_stores(ours, policies) as stores:
            yield stores


def ship(stores: Stores, desk: SimulatedTraders, day: Day) -> None:
    """Log a day as clients do, ten minutes at a time."""
    before = day_before(trading_hours_for("CN", day.day), day.day)
    names = [key_of(habit, day.day, before) for habit in desk.habits]
    midnight = int(datetime.combine(day.day, time(), ZONES["CN"]).timestamp())
    told = day.reads
    for slot in np.unique(told.slot).tolist():
        pairs, counts = np.unique(np.stack(told.reads_in_slot(slot)), axis=1, return_counts=True)
        found = {
            (names[key], reader + 1): count for key, reader, count in zip(*pairs.tolist(), counts.tolist(), strict=True)
        }
        entry = reads.encode_entry(midnight + slot * 600 + 300, found)
        stores.heat._get_client().xadd(reads.STREAM, {reads.FIELD: entry})


@pytest.fixture(scope="module")
def trained(world: Stores) -> preload.TrainingResult:
    """The model of a small desk, trained on its read log."""
    desk = SimulatedTraders(3, **DESK)  # type: ignore[arg-type]
    for day in desk.days(FIRST, DAYS):
        ship(world, desk, day)
    return preload.train_model(world, NOW)


def test_model_is_trained_evaluated_and_stored(world: Stores, trained: preload.TrainingResult) -> None:
    assert not trained.refusal
    assert trained.scores is not None
    assert trained.scores.model > max(trained.scores.frequency, trained.scores.recency)
    assert preload.latest_training(world) == trained
    assert reads.pending_entries(world.heat) == []


def test_predicts_todays_keys_from_earlier_reads(world: Stores, trained: preload.TrainingResult) -> None:
    found = preload.predict_reads(world, NOW)
    assert found
    assert all(0.7 < one.probability <= 1 for one in found)
    assert [one.probability for one in found] == sorted((one.probability for one in found), reverse=True)
    dated = {one.key.rsplit(":", 1)[1] for one in found if one.key.startswith(("news", "ohlcv"))}
    assert dated <= {"2026-03-20", "2026-03-19"}
    # At night the predictions differ.
    assert len(preload.predict_reads(world, NOW - timedelta(hours=6))) < len(found)


def test_recent_reads_affect_the_prediction(world: Stores, trained: preload.TrainingResult) -> None:
    before = preload.predict_reads(world, NOW, least=0.0)
    last = before[-1].key
    pairs = {(last, reader): 5 for reader in range(1, 16)}
    world.heat._get_client().xadd(reads.STREAM, {reads.FIELD: reads.encode_entry(int(NOW.timestamp()) - 300, pairs)})
    after = {one.key: one.probability for one in preload.predict_reads(world, NOW, least=0.0)}
    assert after[last] > before[-1].probability


def test_collecting_twice_stores_each_minute_once(world: Stores, trained: preload.TrainingResult) -> None:
    connection = world.heat._get_client()
    at = int(NOW.timestamp()) + 86400
    for number in range(3):
        connection.xadd(reads.STREAM, {reads.FIELD: reads.encode_entry(at + number, {("tech:X:rsi", 0): 1})})
    entries = reads.pending_entries(world.heat)
    minutes = [reads.decode_entry(*entry) for entry in entries[:2]]
    # Another run stored the first two entries, and died before it trimmed the stream.
    preload_log._store_entries(world, entries[0][0], entries[1][0], minutes)
    assert preload_log.collect_reads(world) >= 1
    (day,) = preload_log.load(world, "CN", datetime.fromtimestamp(at, UTC))
    assert len(day.key) == 3


def test_malformed_log_entries_are_skipped(world: Stores, trained: preload.TrainingResult) -> None:
    world.heat._get_client().xadd(reads.STREAM, {reads.FIELD: b"cos\nsystem\n(S'true'\ntR."})
    assert preload_log.collect_reads(world) == 0
    assert reads.pending_entries(world.heat) == []


def test_damaged_model_is_rejected(world: Stores, trained: preload.TrainingResult) -> None:
    file = io.BytesIO()
    world.objects.fetch(trained.model, file)
    data = bytearray(file.getvalue())
    data[len(data) // 2] ^= 1
    client: Any = world.objects._client
    client.put_object(Bucket=world.objects.bucket, Key=trained.model, Body=bytes(data))
    with pytest.raises(errors.CorruptCopy):
        preload.predict_reads(world, NOW)
    client.put_object(Bucket=world.objects.bucket, Key=trained.model, Body=file.getvalue())
    assert preload.predict_reads(world, NOW)


def test_pickled_model_is_rejected(world: Stores) -> None:
    file = io.BytesIO()
    np.savez(file, feature=np.array([{"a": 1}], dtype=object))
    data = gzip.compress(file.getvalue())
    digest = hashlib.sha256(data).hexdigest()
    world.objects.put_new("preload/object.npz.gz", io.BytesIO(data), len(data), digest)
    with pytest.raises(errors.CorruptCopy, match="of object"):
        preload._load_arrays(world, "preload/object.npz.gz", digest)


@pytest.mark.slow
def test_worse_model_is_not_deployed_and_the_previous_one_stays(world: Stores, trained: preload.TrainingResult) -> None:
    """The reads have no pattern, so no model makes confident predictions, and such a model is not deployed."""
    assert trained.scores is not None
    assert "frequency" in rejection_reason(replace(trained.scores, frequency=0.99, model=0.98))
    assert "recency" in rejection_reason(replace(trained.scores, recency=0.99, model=0.98))
    assert "predicted only 3 keys" in rejection_reason(ModelScores(3, 1.0, 0.0, 0.0))
    assert "below the required 70%" in rejection_reason(ModelScores(1000, 0.6, 0.1, 0.1))
    dice = np.random.default_rng(1)
    names = [f"tech:{number}:rsi" for number in range(100)]
    for number in range(14):
        midnight = datetime(2026, 4, 7, tzinfo=ZONES["CN"]) + timedelta(days=number)
        for slot in range(54, 70):
            found = {(names[key], 1): 1 for key in dice.integers(100, size=10).tolist()}
            at = int(midnight.timestamp()) + slot * 600
            world.heat._get_client().xadd(reads.STREAM, {reads.FIELD: reads.encode_entry(at, found)})
    later = preload.train_model(world, datetime(2026, 4, 22, 2, tzinfo=ZONES["CN"]))
    assert later.refusal
    assert str(later).startswith("not deployed: ")
    assert later.model == trained.model
    assert later.habits != trained.habits
    preload.predict_reads(world, datetime(2026, 4, 22, 9, tzinfo=ZONES["CN"]))


def test_deploy_is_idempotent(world: Stores) -> None:
    """A Prefect task retry or a manual rerun uses the same `now` as the first attempt."""
    night = preload.TrainingResult(
        datetime(2026, 1, 5, tzinfo=UTC), "CN", 9, "too few", ModelScores(0, 0, 0, 0), until=FIRST
    )
    model = PreloadModel(*(np.zeros((1, 1), kind) for kind in ("i2", "f8", "i2", "i2", "f8")), *(np.zeros(1),) * 3)
    first, second = (
        preload.deploy(
            world, night, preload_log.HabitIndex(("tech:X:rsi",), (0,)), ReadHabits(np.zeros(1, np.int64), 1), model
        )
        for _ in range(2)
    )
    assert first == second


def test_sweep_keeps_the_deployed_model(world: Stores) -> None:
    used = model_objects(world.objects)
    swept = leftovers.sweep_read_logs(world, datetime.now(UTC) + timedelta(days=61), dry_run=False)
    assert swept
    left = {stat.key for prefix in ("reads/", "preload/") for stat in world.objects.list(prefix)}
    assert left == used


@pytest.mark.slow
def test_exported_model_matches_scikit_learn() -> None:
    dice = np.random.default_rng(7)
    features = dice.random((3000, len(FEATURES))).astype(np.float32)
    told = features[:, 0] + features[:, 3] * features[:, 5] > 0.8
    trees = HistGradientBoostingClassifier(max_iter=20, max_leaf_nodes=15, early_stopping=False).fit(features, told)
    exported = preload_fit.export_trees(trees)
    assert exported.score(features) == pytest.approx(trees.decision_function(features), abs=1e-9)
    arrays = exported.arrays()
    assert (PreloadModel.from_arrays(arrays).score(features) == exported.score(features)).all()
    round_trip = arrays["left"].copy()
    round_trip[0, 1] = 0
    with pytest.raises(ValueError, match="invalid tree nodes"):
        PreloadModel.from_arrays(arrays | {"left": round_trip})


def test_too_few_days_is_not_an_error(world: Stores) -> None:
    told = preload.train_model(world, datetime(2020, 1, 1, tzinfo=UTC))
    assert "0 trading days" in told.refusal


def test_reads_of_only_quotes_train_no_model(world: Stores) -> None:
    for number in range(14):
        midnight = datetime(2025, 4, 7, tzinfo=ZONES["CN"]) + timedelta(days=number)
        for slot in (54, 60):
            entry = reads.encode_entry(int(midnight.timestamp()) + slot * 600, {("quote:600519:CN", 1): 1})
            world.heat._get_client().xadd(reads.STREAM, {reads.FIELD: entry})
    preload_log.collect_reads(world)
    days = preload_log.load(world, "CN", datetime(2025, 4, 7, tzinfo=ZONES["CN"]))[:14]
    index = preload_log.make_index("CN", days, 10, 10)
    told = [preload_log.index_reads("CN", day, index) for day in days]
    with pytest.raises(preload_fit.NothingToLearn, match="read again"):
        preload_fit.fit(ReadHabits(np.zeros(1, np.int64), 2), told, SlotTtls(index.habits, "CN"), 0)


def test_prediction_horizon_is_the_ttl() -> None:
    habits = ("quote:600519:CN", "tech:600519:rsi", "sentiment:600519:1d", "ohlcv:600519:today", "ohlcv:600519:before")
    lives = SlotTtls(habits, "CN")
    monday = date(2026, 3, 2)
    assert lives(monday, 60).tolist() == [0, 1, 3, 0, 48]  # 10:00: trading hours shorten the TTLs
    assert lives(monday, 48).tolist() == [0, 3, 3, 2, 48]  # 08:00


def test_habits_are_independent_of_the_date() -> None:
    monday = date(2026, 3, 9)
    friday = date(2026, 3, 6)
    assert day_before(trading_hours_for("CN", monday), monday) == friday
    assert habit_of("news:600519:2026-03-09", monday, friday) == "news:600519:today"
    assert habit_of("ohlcv:600519:2026-03-06", monday, friday) == "ohlcv:600519:before"
    assert habit_of("ohlcv:600519:2025-01-02", monday, friday) is None
    assert habit_of("session:{007}:u-1", monday, friday) is None
    assert key_of("news:600519:today", monday, friday) == "news:600519:2026-03-09"
