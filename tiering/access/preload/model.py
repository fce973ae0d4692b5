"""Train a model on the log of cache reads, and use it to predict which keys cache warming should load.

Each nightly training run stores a manifest and the read statistics up to the last complete day. The run also stores the
model, if the model is good enough. The newest manifest says what is in use. All stored objects are arrays or JSON, and
are never overwritten.

The design addresses three risks. A log of reads is personal data, so readers are logged as random numbers, and an
erasure deletes one Redis key without rewriting the log. A pickled model can execute code, so the trees are stored as
arrays and evaluated with NumPy, and nothing is ever unpickled. A model can be worse than none, so it must beat choosing
keys by frequency and by recency.

The trees come from scikit-learn's private `_predictors`, so its version is pinned and a test compares the predictions.

Rejected alternatives:
- Signed pickle or joblib files. Anyone with the signing key could execute code.
- ONNX. It adds two large dependencies to replace 30 lines.
- Hashed user IDs. Anyone who has the ID can find the person.
- Logging directly to S3 from applications. That means one object per minute and process, and boto3 beside every event
  loop.
- A neural sequence model. It needs more days of history than a trading desk has before it helps.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import logging
import math
import zipfile
import zlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import date, datetime, time, timedelta
from typing import Any

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from tiering import errors
from tiering.access.plan.calendars import ZONES
from tiering.access.preload import fit
from tiering.access.preload import reads as preload_reads
from tiering.access.preload.keys import SlotTtls, day_before, key_of, symbol_of, trading_hours_for
from tiering.access.preload.plan.habits import FEATURES, SLOT_SECONDS, SLOTS, ReadHabits
from tiering.access.preload.plan.model import (
    PROBABILITY_MIN,
    KeyPrediction,
    ModelScores,
    PreloadModel,
    may_be_read,
    rejection_reason,
)
from tiering.access.preload.reads import HabitIndex
from tiering.model.text import plural
from tiering.stores.limits import fetch_bytes, gunzip, over_limit_error, parse_json
from tiering.stores.opening import Stores
from tiering.stores.redis.reads import MANIFEST_BYTES_MAX, MODEL_PREFIX

log = logging.getLogger(__name__)

PREFIX = MODEL_PREFIX
MARKET = "CN"
HISTORY = timedelta(days=42)
HABITS_MAX = 20_000
READERS_MAX = 250
MODEL_BYTES_MAX = 128 << 20
"""The size limit for a stored preload model or its read statistics.

The statistics of HABITS_MAX keys and READERS_MAX readers take 87 MB, or 4.3 kB per key.
"""
_HINT = "To create a new model for preloading the cache, run `tiering preload train`."
Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True, slots=True)
class TrainingResult:
    """The result of training the preload model, which is stored on S3 as the run's manifest.

    Attributes:
        days: The number of complete days with logged reads.
        refusal: The reason why the new model was not deployed. It is empty if the model was deployed.
        scores: The model's precision on the held-out days, or None if there was too little data to train.
        model, habits: The S3 keys of the model and of the read statistics that are in effect, or empty. The model may
            be from an earlier run.
        until: The first day that the read statistics do not include.
    """

    now: datetime
    market: str
    days: int
    refusal: str
    scores: ModelScores | None = None
    model: str = ""
    habits: str = ""
    until: date | None = None
    features: tuple[str, ...] = FEATURES
    sha256: Mapping[str, str] | None = None

    def __str__(self) -> str:
        outcome = f"not deployed: {self.refusal}" if self.refusal else "deployed"
        if self.scores is None:
            return outcome
        s = self.scores
        baselines = f"by frequency {s.frequency:.1%}, by recency {s.recency:.1%}"
        return (
            f"{outcome}. Of {plural(s.loads, 'key')} predicted on held-out days, {s.model:.1%} were read; {baselines}"
        )


def train_model(stores: Stores, now: datetime, *, market: str = MARKET, seed: int = 0) -> TrainingResult:
    """Train on the log's complete days, evaluate on the last ones, and deploy the model if it beats the baselines.

    Raises:
        StoreUnavailable: Redis or the object store does not respond.
    """
    preload_reads.collect_reads(stores)
    today = now.astimezone(ZONES[market]).date()
    days = [day for day in preload_reads.load(stores, market, now - HISTORY) if day.day < today]
    index = preload_reads.make_index(market, days, HABITS_MAX, READERS_MAX)
    symbols = {name: number for number, name in enumerate(sorted(set(map(symbol_of, index.habits))))}
    habits = ReadHabits(np.array([symbols[symbol_of(name)] for name in index.habits], np.int64), len(index.readers))
    day_reads = [preload_reads.index_reads(market, day, index) for day in days]
    try:
        model, scores = fit.fit(habits, day_reads, SlotTtls(index.habits, market), seed)
    except fit.NothingToLearn as exc:
        return TrainingResult(now, market, len(days), exc.cause)
    training = TrainingResult(now, market, len(days), rejection_reason(scores), scores, until=today)
    return deploy(stores, training, index, habits, model)


def deploy(
    stores: Stores, training: TrainingResult, index: HabitIndex, habits: ReadHabits, model: PreloadModel
) -> TrainingResult:
    """Store the results of a training run on S3, making them current, and return the manifest.

    If the new model was rejected, the previous model stays in effect with the new read statistics (`habits`).
    """
    try:
        previous = latest_training(stores)
    except errors.CorruptCopy as exc:
        log.warning("the previous model is lost: %s", exc)
        previous = None
    names = np.frombuffer("\n".join(index.habits).encode(), np.uint8)
    index_arrays: Arrays = {"names": names, "readers": np.array(index.readers, np.int64)}
    habits_key, habits_hash = _store_arrays(stores, "habits", training.now, {**index_arrays, **habits.arrays()})
    hashes = {habits_key: habits_hash}
    model_key = ""
    if not training.refusal:
        model_key, hashes[model_key] = _store_arrays(stores, "model", training.now, model.arrays())
    elif previous and previous.model and previous.sha256 and previous.features == FEATURES:
        model_key = previous.model
        hashes[previous.model] = previous.sha256[previous.model]
    manifest = replace(training, model=model_key, habits=habits_key, sha256=hashes)
    data = json.dumps(asdict(manifest), default=str, sort_keys=True, indent=1).encode()
    key = f"{PREFIX}manifest-{_format_timestamp(training.now)}-{hashlib.sha256(data).hexdigest()[:16]}.json"
    with suppress(errors.AlreadyExists):  # a retry of the same run
        stores.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
    log.info("preload model %s", manifest)
    return manifest


def _format_timestamp(now: datetime) -> str:
    return f"{int(now.timestamp()):012d}"


def _store_arrays(stores: Stores, name: str, now: datetime, arrays: Arrays) -> tuple[str, str]:
    """Store arrays as one content-addressed object. It uses gzip, which `tiering erase` can search."""
    file = io.BytesIO()
    np.savez(file, allow_pickle=False, **arrays)
    data = gzip.compress(file.getvalue(), 1, mtime=0)
    digest = hashlib.sha256(data).hexdigest()
    key = f"{PREFIX}{name}-{_format_timestamp(now)}-{digest[:16]}.npz.gz"
    try:
        stores.objects.put_new(key, io.BytesIO(data), len(data), digest)
    except errors.AlreadyExists:
        log.info("an identical %s object already exists", name)
    return key, digest


def _load_arrays(stores: Stores, key: str, digest: str) -> dict[str, NDArray[Any]]:
    """Load stored arrays. Raises CorruptCopy if their checksum does not match."""
    data = fetch_bytes(stores.objects, key, MODEL_BYTES_MAX)
    if hashlib.sha256(data).hexdigest() != digest:
        raise errors.CorruptCopy(
            "load",
            stores.location(key),
            "the object's checksum differs from the checksum in the model's manifest",
            _HINT,
        )
    return unpack_arrays(data, stores.location(key))


def unpack_arrays(data: bytes, subject: str) -> dict[str, NDArray[Any]]:
    """Parse the arrays in an object, without trusting the sizes that their headers declare.

    Source: https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html

    Raises:
        CorruptCopy: the object is malformed or exceeds MODEL_BYTES_MAX.
    """
    npz_bytes = gunzip(data, MODEL_BYTES_MAX, subject, _HINT)
    try:
        with zipfile.ZipFile(io.BytesIO(npz_bytes)) as archive:
            members = archive.infolist()
            if (size := sum(member.file_size for member in members)) > MODEL_BYTES_MAX:
                raise over_limit_error("load", subject, "bytes", size, MODEL_BYTES_MAX, _HINT)
            return {member.filename.removesuffix(".npy"): _parse_array(archive.read(member)) for member in members}
    except (ValueError, OSError, EOFError, TypeError, NotImplementedError, zipfile.BadZipFile, zlib.error) as exc:
        raise errors.CorruptCopy("load", subject, str(exc), _HINT) from exc


def _parse_array(data: bytes) -> NDArray[Any]:
    file = io.BytesIO(data)
    if npy.read_magic(file) != (1, 0):
        raise ValueError("unsupported .npy format version")
    shape, is_by_column, dtype = npy.read_array_header_1_0(file)
    if dtype.hasobject or math.prod(shape) * dtype.itemsize != len(data) - file.tell():
        raise ValueError(f"an array declares {shape} of {dtype} but has {len(data) - file.tell():,} bytes")
    # Copied, because habits are updated in place.
    return np.frombuffer(data, dtype, offset=file.tell()).reshape(shape, order="F" if is_by_column else "C").copy()


def latest_training(stores: Stores) -> TrainingResult | None:
    """Return the result of the latest training run, or None. Raises CorruptCopy if its manifest is malformed."""
    keys = [stat.key for stat in stores.objects.list(f"{PREFIX}manifest-")]
    if not keys:
        return None
    data = fetch_bytes(stores.objects, keys[-1], MANIFEST_BYTES_MAX)
    return parse_manifest(data, stores.location(keys[-1]))


def parse_manifest(data: bytes, subject: str) -> TrainingResult:
    """Parse a manifest. Raises CorruptCopy if it is malformed."""
    body = parse_json(data, "load", subject, _HINT)
    try:
        body["now"] = datetime.fromisoformat(body["now"])
        body["until"] = date.fromisoformat(body["until"])
        body["scores"] = ModelScores(**body["scores"])
        body["features"] = tuple(body["features"])
        return TrainingResult(**body)
    except (ValueError, TypeError, KeyError, AttributeError) as exc:
        raise errors.CorruptCopy(
            "load", subject, f"the object is not a manifest of a preload model: {exc}", _HINT
        ) from exc


def predict_reads(stores: Stores, now: datetime, *, least: float = PROBABILITY_MIN) -> tuple[KeyPrediction, ...]:
    """Predict which cache keys would be read before they expire if loaded now, most likely first.

    Only keys with a probability above `least` are included.

    Returns nothing if no model is deployed. If Redis is down, the prediction lacks the most recent reads.

    Raises:
        CorruptCopy: the deployed model is damaged.
        StoreUnavailable: the object store does not respond.
    """
    training = latest_training(stores)
    if training is None or not training.model or training.features != FEATURES:
        return ()
    assert training.sha256 is not None
    assert training.until is not None
    arrays = _load_arrays(stores, training.habits, training.sha256[training.habits])
    try:
        model = PreloadModel.from_arrays(_load_arrays(stores, training.model, training.sha256[training.model]))
        habits = ReadHabits.from_arrays(arrays)
        index = HabitIndex(tuple(arrays["names"].tobytes().decode().split("\n")), tuple(arrays["readers"].tolist()))
        if (len(index.habits), len(index.readers)) != habits.coming.shape[::-1]:
            raise ValueError("the numbers of names and habits differ")
    except (ValueError, KeyError) as exc:
        raise errors.CorruptCopy("load", stores.location(training.model), str(exc), _HINT) from exc
    local = now.astimezone(ZONES[training.market])
    slot = (local.hour * 3600 + local.minute * 60) // SLOT_SECONDS
    _replay_recent_reads(stores, training, habits, index, now, slot)
    sessions = trading_hours_for(training.market, local.date())
    is_open = sessions.may_trade(local.date())
    features = habits.features(slot, is_open, SlotTtls(index.habits, training.market)(local.date(), slot))
    rows = np.flatnonzero(may_be_read(features))
    probability = model.predict(features[rows])
    previous_day = day_before(sessions, local.date())
    return tuple(
        KeyPrediction(key_of(index.habits[rows[position]], local.date(), previous_day), float(probability[position]))
        for position in np.argsort(-probability, kind="stable")
        if probability[position] > least
    )


def _replay_recent_reads(
    stores: Stores, training: TrainingResult, habits: ReadHabits, index: HabitIndex, now: datetime, slot: int
) -> None:
    """Update the read statistics in `habits` with the reads since training, up to the start of `slot`."""
    try:
        preload_reads.collect_reads(stores)
    except errors.StoreUnavailable as exc:
        log.warning("the most recent reads are unavailable: %s", exc)
    assert training.until is not None
    today = now.astimezone(ZONES[training.market]).date()
    since = datetime.combine(training.until, time(), ZONES[training.market])
    for day in preload_reads.load(stores, training.market, since):
        reads = preload_reads.index_reads(training.market, day, index)
        for past_slot in range(SLOTS if day.day < today else slot):
            if day.day <= today:
                habits.record_slot(past_slot, *reads.reads_in_slot(past_slot))
        if day.day < today:
            habits.end_day(reads.is_open)
