"""Learned pre-loading: train a model on what was read, and predict what will be read next.

Each night leaves a manifest, habits as they are after the last whole day, and a model if it was good enough; the newest
manifest says what counts. All are write-once objects, arrays and JSON: nothing is ever unpickled.
Does not: load anything into the cache; who warms it does that with what `predict` returns.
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
from dataclasses import asdict, dataclass
from datetime import date, datetime, time, timedelta
from typing import Any

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from tiering import errors
from tiering.access.plan.calendars import ZONES
from tiering.access.preload import fit as preload_fit
from tiering.access.preload import reads as preload_log
from tiering.access.preload.keys import Lives, day_before, key_of, open_days, symbol_of
from tiering.access.preload.plan.habits import FEATURES, SLOT_SECONDS, SLOTS, Habits
from tiering.access.preload.plan.model import PROBABILITY_MIN, Model, Prediction, Scores, judge, may_be_read
from tiering.access.preload.reads import Index
from tiering.stores.limits import fetch_bytes, gunzip, parse_json, too_much
from tiering.stores.opening import Stores
from tiering.stores.redis.reads import MANIFEST_BYTES_MAX, MODEL_PREFIX

log = logging.getLogger(__name__)

PREFIX = MODEL_PREFIX
MARKET = "CN"
HISTORY = timedelta(days=42)
HABITS_MAX, READERS_MAX = 20_000, 250
MODEL_BYTES_MAX = 128 << 20
"""Habits of HABITS_MAX keys and READERS_MAX readers take 87 MB: 4.3 kB a key."""
Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True, slots=True)
class Trained:
    """What a night's training came to.

    Attributes:
        days: with reads, whole ones.
        refusal: why the new model is not used; empty: it is.
        scores: on the days held out; None where there was too little to train on.
        model: the key of the model in force, perhaps an older one; empty: none.
        habits: the key of the habits that it goes on from; empty: none.
        until: the first day that these habits do not know.
    """

    now: datetime
    market: str
    days: int
    refusal: str
    scores: Scores | None = None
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
        beside = f"by frequency {s.frequency:.1%}, by recency {s.recency:.1%}"
        return f"{outcome}. Of {s.loads:,} keys on days held out {s.model:.1%} were read; {beside}"


def train(stores: Stores, now: datetime, *, market: str = MARKET, seed: int = 0) -> Trained:
    """Learn from the whole days of the log, judge on the last of them, and deploy the model only if it is better.

    Raises:
        StoreUnavailable: Redis or the object store does not answer.
    """
    preload_log.collect(stores)
    today = now.astimezone(ZONES[market]).date()
    days = [day for day in preload_log.load(stores, market, now - HISTORY) if day.day < today]
    index = preload_log.make_index(market, days, HABITS_MAX, READERS_MAX)
    symbols = {name: number for number, name in enumerate(sorted(set(map(symbol_of, index.habits))))}
    habits = Habits(np.array([symbols[symbol_of(name)] for name in index.habits], np.int64), len(index.readers))
    numbered = [preload_log.numbered(market, day, index) for day in days]
    try:
        model, scores = preload_fit.fit(habits, numbered, Lives(index.habits, market), seed)
    except preload_fit.NothingToLearn as exc:
        return Trained(now, market, len(days), exc.cause)
    return deploy(stores, Trained(now, market, len(days), judge(scores), scores, until=today), index, habits, model)


def deploy(stores: Stores, trained: Trained, index: Index, habits: Habits, model: Model) -> Trained:
    """Keep a night's work. A refused model is not kept: the one before goes on, with the new habits."""
    try:
        last = show(stores)
    except errors.CorruptCopy as exc:
        log.warning("the model before is lost: %s", exc)
        last = None
    names = np.frombuffer("\n".join(index.habits).encode(), np.uint8)
    known: Arrays = {"names": names, "readers": np.array(index.readers, np.int64)}
    habits_key, habits_hash = _put(stores, "habits", trained.now, {**known, **habits.arrays()})
    hashes = {habits_key: habits_hash}
    model_key = ""
    if not trained.refusal:
        model_key, hashes[model_key] = _put(stores, "model", trained.now, model.arrays())
    elif last and last.model and last.sha256 and last.features == FEATURES:
        model_key, hashes[last.model] = last.model, last.sha256[last.model]
    done = Trained(trained.now, trained.market, trained.days, trained.refusal, trained.scores, model_key, habits_key,
                   trained.until, sha256=hashes)  # fmt: skip
    data = json.dumps(asdict(done), default=str, sort_keys=True, indent=1).encode()
    key = f"{PREFIX}manifest-{_stamp(trained.now)}-{hashlib.sha256(data).hexdigest()[:16]}.json"
    with suppress(errors.AlreadyExists):  # the same night, tried again
        stores.objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
    log.info("preload model %s", done)
    return done


def _stamp(now: datetime) -> str:
    return f"{int(now.timestamp()):012d}"


def _put(stores: Stores, name: str, now: datetime, arrays: Arrays) -> tuple[str, str]:
    """Write arrays as one object named by its content. Why gzip around: `tiering erase` can look into that."""
    file = io.BytesIO()
    np.savez(file, allow_pickle=False, **arrays)
    data = gzip.compress(file.getvalue(), 1, mtime=0)
    digest = hashlib.sha256(data).hexdigest()
    key = f"{PREFIX}{name}-{_stamp(now)}-{digest[:16]}.npz.gz"
    try:
        stores.objects.put_new(key, io.BytesIO(data), len(data), digest)
    except errors.AlreadyExists:
        log.info("the same %s was there", name)
    return key, digest


def _get(stores: Stores, key: str, digest: str) -> dict[str, NDArray[Any]]:
    """Read arrays back, if they are what was written.

    Raises:
        CorruptCopy: they are not.
    """
    data = fetch_bytes(stores.objects, key, MODEL_BYTES_MAX)
    if hashlib.sha256(data).hexdigest() != digest:
        raise errors.CorruptCopy("load", stores.location(key), "it is not what the manifest names", _HINT)
    return unpack_arrays(data, stores.location(key))


def unpack_arrays(data: bytes, subject: str) -> dict[str, NDArray[Any]]:
    """Read arrays out of an object; each is as long as its bytes, whatever it says.

    Source: https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html

    Raises:
        CorruptCopy: it is none of ours, or larger than a model can be.
    """
    plain = gunzip(data, MODEL_BYTES_MAX, subject, _HINT)
    try:
        with zipfile.ZipFile(io.BytesIO(plain)) as archive:
            members = archive.infolist()
            if (size := sum(member.file_size for member in members)) > MODEL_BYTES_MAX:
                raise too_much("load", subject, "bytes", size, MODEL_BYTES_MAX, _HINT)
            return {member.filename.removesuffix(".npy"): _array(archive.read(member)) for member in members}
    except (ValueError, OSError, EOFError, TypeError, NotImplementedError, zipfile.BadZipFile, zlib.error) as exc:
        raise errors.CorruptCopy("load", subject, str(exc), _HINT) from exc


def _array(data: bytes) -> NDArray[Any]:
    file = io.BytesIO(data)
    if npy.read_magic(file) != (1, 0):
        raise ValueError("an array in a notation that is not known here")
    shape, is_by_column, dtype = npy.read_array_header_1_0(file)
    if dtype.hasobject or math.prod(shape) * dtype.itemsize != len(data) - file.tell():
        raise ValueError(f"an array that states {shape} of {dtype}, with {len(data) - file.tell():,} bytes")
    # A copy: habits are written to.
    return np.frombuffer(data, dtype, offset=file.tell()).reshape(shape, order="F" if is_by_column else "C").copy()


_HINT = "`tiering preload train` makes a new one."


def show(stores: Stores) -> Trained | None:
    """Return what the newest manifest says; None: there was no training yet.

    Raises:
        CorruptCopy: it is no manifest.
    """
    keys = _manifests(stores)
    if not keys:
        return None
    data = fetch_bytes(stores.objects, keys[-1], MANIFEST_BYTES_MAX)
    return parse_trained(data, stores.location(keys[-1]))


def parse_trained(data: bytes, subject: str) -> Trained:
    """Read a manifest.

    Raises:
        CorruptCopy: it is none.
    """
    body = parse_json(data, "load", subject, _HINT)
    try:
        body["now"], body["until"] = datetime.fromisoformat(body["now"]), date.fromisoformat(body["until"])
        body["scores"], body["features"] = Scores(**body["scores"]), tuple(body["features"])
        return Trained(**body)
    except (ValueError, TypeError, KeyError, AttributeError) as exc:
        raise errors.CorruptCopy("load", subject, f"no manifest: {exc}", _HINT) from exc


def predict(stores: Stores, now: datetime, *, least: float = PROBABILITY_MIN) -> tuple[Prediction, ...]:
    """Predict which keys are read while they would live, were they loaded now; the likeliest first.

    Nothing is predicted where no model is deployed. Without Redis the last hours are not known, and yesterday's habits
    decide.

    Keys that are less likely than `least` are left out.

    Raises:
        CorruptCopy: the deployed model is not what was trained.
        StoreUnavailable: the object store does not answer.
    """
    trained = show(stores)
    if trained is None or not trained.model or trained.features != FEATURES:
        return ()
    assert trained.sha256 is not None
    assert trained.until is not None
    kept = _get(stores, trained.habits, trained.sha256[trained.habits])
    try:
        model = Model.restored(_get(stores, trained.model, trained.sha256[trained.model]))
        habits = Habits.restored(kept)
        index = Index(tuple(kept["names"].tobytes().decode().split("\n")), tuple(kept["readers"].tolist()))
        if (len(index.habits), len(index.readers)) != habits.coming.shape[::-1]:
            raise ValueError("names and habits of different numbers")
    except (ValueError, KeyError) as exc:
        raise errors.CorruptCopy("load", stores.location(trained.model), str(exc), _HINT) from exc
    local = now.astimezone(ZONES[trained.market])
    slot = (local.hour * 3600 + local.minute * 60) // SLOT_SECONDS
    _catch_up(stores, trained, habits, index, now, slot)
    sessions = open_days(trained.market, local.date())
    is_open = local.date() in sessions.days
    features = habits.features(slot, is_open, Lives(index.habits, trained.market)(local.date(), slot))
    rows = np.flatnonzero(may_be_read(features))
    probability = model.predict(features[rows])
    before = day_before(sessions, local.date())
    return tuple(
        Prediction(key_of(index.habits[rows[place]], local.date(), before), float(probability[place]))
        for place in np.argsort(-probability, kind="stable")
        if probability[place] > least
    )


def _catch_up(stores: Stores, trained: Trained, habits: Habits, index: Index, now: datetime, slot: int) -> None:
    """Let habits take in what was read since the night, up to the slot that begins."""
    try:
        preload_log.collect(stores)
    except errors.StoreUnavailable as exc:
        log.warning("the last reads are not known: %s", exc)
    assert trained.until is not None
    today = now.astimezone(ZONES[trained.market]).date()
    since = datetime.combine(trained.until, time(), ZONES[trained.market])
    for day in preload_log.load(stores, trained.market, since):
        reads = preload_log.numbered(trained.market, day, index)
        for past_slot in range(SLOTS if day.day < today else slot):
            if day.day <= today:
                habits.note(past_slot, *reads.within(past_slot))
        if day.day < today:
            habits.end_day(reads.is_open)


def _manifests(stores: Stores) -> list[str]:
    return [stat.key for stat in stores.objects.list(f"{PREFIX}manifest-")]
