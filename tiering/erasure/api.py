"""Erase a person: find their rows, check for obstacles, delete tier by tier, verify, and issue a certificate.

Each round searches from scratch, so a rerun completes a killed run, and rows that a concurrent move has relocated are
found at their new place. Every location is recorded in the ledger before it is modified. The person's name exists only
in this process; the ledger, audit trail and certificate contain a keyed hash.
"""

from __future__ import annotations

import hashlib
import io
import json
import logging
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from typing import Any

from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_random_exponential

from tiering import errors
from tiering.access.plan.sessions import keys_of
from tiering.erasure import documents, lake, tables
from tiering.erasure.plan import OUT_OF_REACH, Obstacle, Person, PersonRows, certificate_text, refused
from tiering.erasure.proof import verify as verify
from tiering.erasure.stores import ledger as erasures
from tiering.erasure.stores import redis as person_redis
from tiering.erasure.stores.ledger import Erasure
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import readable
from tiering.lifecycle.audit import anchor_head
from tiering.model import Dataset, Form
from tiering.policy.spans import due, unit_of
from tiering.stores.ledger.units import audit
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

ROUNDS_MAX = 5
WAIT_SECONDS = 600.0
CERTIFICATES = "erasure/"


@dataclass(frozen=True, slots=True)
class ErasurePlan:
    """The locations of a person's rows, and the holds and locks that block their erasure."""

    found: tuple[PersonRows, ...]
    obstacles: tuple[Obstacle, ...]


def plan_erasure(stores: Stores, person: Person) -> ErasurePlan:
    """Find a person's rows in every store, and every obstacle. Read-only."""
    places = [item for dataset in datasets(stores) for item in _find(stores, dataset, person)]
    keys = person_redis.count_keys(stores.heat, keys_of(person.name), person.is_in)
    places += [PersonRows("redis", f"redis {kind}", "", {None: count}) for kind, count in sorted(keys.items())]
    return ErasurePlan(tuple(places), tuple(o for item in places for o in _obstacles(stores, item)))


def datasets(stores: Stores) -> list[Dataset]:
    """List the datasets that have a data subject column."""
    return [dataset for dataset in stores.policies.datasets if dataset.subject]


def _find(stores: Stores, dataset: Dataset, person: Person) -> list[PersonRows]:
    places = (documents if dataset.form is Form.DOCUMENTS else tables).find(stores, dataset, person)
    return [*places, *lake.find(stores, dataset, person)]


def _obstacles(stores: Stores, item: PersonRows) -> list[Obstacle]:
    """List the legal holds and object locks that cover these rows, per unit."""
    dataset = stores.policies.dataset(item.dataset)
    if dataset is None:
        return []
    holds = {hold.begin: hold.reason for hold in stores.ledger.holds(item.dataset)}
    lock = lake.locked_until(stores, item.place) if item.store == "lake" else None
    obstacles = []
    for begin, count in item.counts.items():
        reason = holds.get(begin) or holds.get(None)
        until = lock or _lock_of(dataset, item, begin)
        if reason:
            obstacles.append(Obstacle(dataset.name, begin, item.place, count, f"under legal hold: {reason}", None))
        if until:
            text = "under object lock until the end of retention"
            obstacles.append(Obstacle(dataset.name, begin, item.place, count, text, until))
    return obstacles


def _lock_of(dataset: Dataset, item: PersonRows, begin: datetime | None) -> datetime | None:
    """Return when a locked dataset's object leaves retention, even if the bucket does not enforce a lock."""
    if not dataset.lock or item.store != "lake" or begin is None or dataset.policy.retention is None:
        return None
    return due(unit_of(begin, dataset.unit)[1], dataset.policy.retention)


def erase(
    stores: Stores,
    person: Person,
    reason: str,
    actor: str,
    now: datetime,
    *,
    except_locked: bool = False,
    wait_seconds: float = WAIT_SECONDS,
) -> dict[str, Any]:
    """Erase a person and return the certificate. After a crash, run it again to resume.

    Rows that are written concurrently may remain; a second run erases them.

    `except_locked` skips rows under a legal hold or object lock; the certificate lists them with their end dates.
    `wait_seconds` limits the wait for a move of a unit that contains the person's rows.

    Raises:
        ErasureRefused: a hold or lock blocks the erasure. Nothing was changed.
        InDeepArchive: archived objects must be restored before they can be searched. The restore was requested, nothing
            was changed, and the error says when to retry.
        LeaseHeld: a move did not finish in time, or another erasure is running. Retry.
    """
    with stores.warm.exclusive("erase", "a person", "Try again when the other erasure has finished."):
        readable.require_datasets_readable(stores, [dataset.name for dataset in datasets(stores)], now)
        plan = plan_erasure(stores, person)
        if plan.obstacles and not except_locked:
            raise refused(plan.obstacles)
        erasure = erasures.open_erasure(stores.warm, person.digest, reason, actor)
        for _ in range(ROUNDS_MAX):
            _record_found(stores, erasure, plan)
            retrying = Retrying(
                retry=retry_if_exception_type((errors.LeaseHeld, errors.CommitConflict)),
                wait=wait_random_exponential(multiplier=0.1, max=5.0),
                stop=stop_after_delay(wait_seconds),
                reraise=True,
            )
            for attempt in retrying:
                with attempt:
                    _round(stores, plan, person, erasure, now, actor)
                    plan = plan_erasure(stores, person)
            if not _erasable(plan):
                break
        return _finish(stores, person, erasure, plan, now, actor)


def _erasable(plan: ErasurePlan) -> list[PersonRows]:
    """List the rows to erase: everything found, except units that an obstacle blocks."""
    blocked = {(o.place, o.begin) for o in plan.obstacles}
    kept = [replace(f, counts={b: n for b, n in f.counts.items() if (f.place, b) not in blocked}) for f in plan.found]
    return [item for item in kept if item.counts]


def _record_found(stores: Stores, erasure: Erasure, plan: ErasurePlan) -> None:
    with stores.warm.transaction("note", "erasure") as connection:
        for item in _erasable(plan):
            begin = next(iter(item.counts)) if len(item.counts) == 1 else None
            erasures.record_found(connection, erasure, item.place, item.store, item.dataset, begin, item.row_count)


def _round(stores: Stores, plan: ErasurePlan, person: Person, erasure: Erasure, now: datetime, actor: str) -> None:
    """Erase from each tier once, hot first. Rows that move meanwhile are found in a colder tier or the next round."""
    wanted = _erasable(plan)
    unfinished = {
        place["dataset"] for place in erasures.places(stores.warm, erasure)
        if place["store"] == "lake" and place["state"] == "FOUND"
    }  # fmt: skip
    for dataset in datasets(stores):
        mine = [item for item in wanted if item.dataset == dataset.name]
        spared = [
            unit_of(o.begin, dataset.unit) for o in plan.obstacles if o.dataset == dataset.name and o.begin is not None
        ]
        if mine and dataset.state == "moves":
            lifecycle.finish_open(stores, dataset, now, actor)
        if in_documents := [item for item in mine if item.store == "documents"]:
            documents.erase(stores, dataset, in_documents, person, erasure, spared)
        if in_tables := [item for item in mine if item.store in ("hot", "warm")]:
            tables.erase(stores, dataset, in_tables, person, erasure, spared, actor)
        if in_lake := [item for item in mine if item.store == "lake"]:
            lake.erase(stores, dataset, in_lake, person, erasure, now, actor)
        elif dataset.name in unfinished:
            lake.purge(stores, dataset, [], erasure, actor)
    person_redis.remove_keys(stores.heat, keys_of(person.name), person.is_in)


def _finish(
    stores: Stores, person: Person, erasure: Erasure, plan: ErasurePlan, now: datetime, actor: str
) -> dict[str, Any]:
    """Verify, store the certificate and add it to the audit chain. If new rows have arrived, the erasure stays open."""
    _conclude(stores, erasure, plan)
    touched = [p["place"] for p in erasures.places(stores.warm, erasure) if p["store"] in ("hot", "warm")]
    tables.refresh_statistics(stores, person, touched)
    proof = verify(stores, person)
    certificate = {
        "erasure_id": erasure.erasure_id,
        "subject_hash": erasure.subject_hash,
        "asked_by": erasure.asked_by,
        "reason": erasure.reason,
        "opened_at": erasure.opened_at.isoformat(),
        "closed_at": now.isoformat(),
        "complete": not plan.found and not proof.hits,
        "places": [_plain(place) for place in erasures.places(stores.warm, erasure)],
        "proof": _plain(asdict(proof)),
        "out_of_reach": list(OUT_OF_REACH),
    }
    certificate["text"] = certificate_text(certificate)
    data = json.dumps(certificate, sort_keys=True, ensure_ascii=False).encode()
    sha256 = hashlib.sha256(data).hexdigest()
    key = f"{CERTIFICATES}{erasure.erasure_id:08d}-{sha256[:16]}.json"
    with suppress(errors.AlreadyExists):
        stores.objects.put_new(key, io.BytesIO(data), len(data), sha256)
    if _erasable(plan):
        with stores.warm.transaction("note", "erasure") as connection:
            audit(connection, actor, "erase-unfinished", "", None, {"erasure": erasure.erasure_id, "sha256": sha256})
    else:
        erasures.close_erasure(stores.warm, erasure, certificate, sha256, actor)
    anchor_head(stores, now)
    log.info("erased erasure=%d places=%d hits=%d", erasure.erasure_id, len(certificate["places"]), len(proof.hits))
    return certificate | {"object": stores.location(key), "sha256": sha256}


def _conclude(stores: Stores, erasure: Erasure, plan: ErasurePlan) -> None:
    """Mark each location as erased if nothing is left, or as kept, with the reason, if it was blocked."""
    left = {item.place for item in plan.found}
    with stores.warm.transaction("conclude", "erasure") as connection:
        for place in erasures.places(stores.warm, erasure):
            if place["state"] == "FOUND" and place["place"] not in left:
                erasures.record_done(connection, erasure, place["place"], {})
        for o in plan.obstacles:
            erasures.record_found(connection, erasure, o.place, "kept", o.dataset, o.begin, o.row_count)
            erasures.record_done(connection, erasure, o.place, {"reason": o.reason, "until": o.until}, "KEPT")


def _plain(value: Any) -> Any:
    return json.loads(json.dumps(value, default=str))
