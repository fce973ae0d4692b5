"""Erase a person from every tier and region, and apply erasures again after a restore or a failover.

The person's name exists only in this process. The ledger, the audit trail, the certificate and the compliance records
contain a keyed hash, by which `reapply` recognizes the person's rows when a restore has brought them back.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

from tenacity import Retrying, retry_if_exception_type, stop_after_delay

from tiering import errors
from tiering.erasure import certificate, lake, regions, rounds, samples, search
from tiering.erasure.plan import DataSubject, OutstandingPlace, refused
from tiering.erasure.rounds import ErasurePlan as ErasurePlan
from tiering.erasure.rounds import plan_erasure as plan_erasure
from tiering.erasure.search import datasets as datasets
from tiering.erasure.stores import ledger as erasures
from tiering.erasure.stores import redis as person_redis
from tiering.erasure.stores.ledger import RunningErasure
from tiering.erasure.verification import ErasureProof
from tiering.erasure.verification import verify as verify
from tiering.ingest.platform.stores import ledger as migration
from tiering.lifecycle.compliance import erased
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import readable
from tiering.lifecycle.plan.compliance import ErasedSubject, ErasureRegistry, ErasureRequest, keyed_hash
from tiering.model import Dataset
from tiering.model.text import plural
from tiering.stores.ledger.compliance import server_time
from tiering.stores.opening import Stores

WAIT_SECONDS = 600.0


def erase(
    stores: Stores,
    person: DataSubject,
    reason: str,
    actor: str,
    now: datetime,
    *,
    except_locked: bool = False,
    wait_seconds: float = WAIT_SECONDS,
    backup_days: int = 0,
) -> dict[str, Any]:
    """Erase a person and return the certificate. After a crash, run it again to resume.

    Rows that are written concurrently may remain; a second run erases them.

    `except_locked` skips rows under a legal hold or object lock; the certificate lists them with their end dates.
    `wait_seconds` limits the wait for a move of a unit that contains the person's rows. `backup_days` is the longest
    retention of a backup, from which the certificate states when the last one with the person expires.

    Raises:
        NotReconciled: a store was restored, so the ledger may not know every copy. Nothing was changed.
        ErasureRefused: a hold or lock blocks the erasure. Nothing was changed.
        InDeepArchive: archived objects must be restored before they can be searched. The restore was requested, nothing
            was changed, and the error says when to retry.
        LeaseHeld: a move or a round of `tiering adopt` did not finish in time, or another erasure is running. Retry.
    """
    with _exclusive(stores):
        marks.require_reconciled(stores, "erase")
        readable.require_datasets_readable(stores, [dataset.name for dataset in datasets(stores)], now)
        plan = plan_erasure(stores, person)
        if plan.obstacles and not except_locked:
            raise refused(plan.obstacles)
        erased.synchronize(stores)
        before = erased.registry(stores, is_synchronized=True)
        certificate.restore_rows(stores, before, actor)
        salt, until = certificate.salt_for(before, person.name), min(now, server_time(stores.warm))
        later = rounds.times_after(stores, plan, person, until)
        request = ErasureRequest(
            0, salt.hex(), keyed_hash(salt, person.name), reason, actor, until, until, later, backup_days
        )
        erasure = certificate.open_erasure(stores, request)
        _wait_for_migration(stores, wait_seconds)
        plan = rounds.run(stores, plan, person, erasure, now, actor, wait_seconds)
        registry = ErasureRegistry([*before.requests, erasure.request])
        purged = _purge_regions(stores, registry, erasure)
        missing = lake.missing(stores, datasets(stores))
        _keep_checked(stores, before, registry, {one.place for one in plan.found} | {one.place for one in missing})
        proof = verify(stores, person, skipped_regions={one.place for one, _ in purged.left})
        if not plan.found and (stale := _named_in_manifests(stores, proof)):
            for dataset in stale:
                lake.purge(stores, dataset, [], erasure, actor)
            purged = _purge_regions(stores, registry, erasure)
            proof = verify(stores, person, skipped_regions={one.place for one, _ in purged.left})
        outstanding = [*missing, *purged.outstanding(request.subject_hash)]
        stays_open = bool(plan.erasable)
        return certificate.issue(stores, erasure, asdict(proof), outstanding, now, actor, stays_open=stays_open)


def reapply(stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[str]:
    """Erase again whoever a restore, a failover or an import has brought back, and finish incomplete erasures.

    Rows that are dated after a person's erasure are kept. Holds and locks are respected. Each person who is erased
    again gets a new certificate that refers to the first.

    Returns:
        A sentence for each thing that was applied again, or that cannot be yet.
    """
    if not dry_run:
        erased.synchronize(stores)
    registry = erased.registry(stores, is_synchronized=not dry_run)
    if not registry.requests:
        return []
    with _exclusive(stores):
        done = certificate.restore_rows(stores, registry, actor, dry_run=dry_run)
        erased_keys = erased.erased_objects(stores, is_synchronized=not dry_run)
        found = search.search(stores, registry, erased_keys)
        # In a dry run, the ledger still names the objects that erasures have replaced.
        missing = [*lake.missing(stores, datasets(stores), erased_keys if dry_run else ()), *found.unreadable]
        went_back = bool(done or found.names)
        for dataset in datasets(stores):
            done += lake.purge_manifests(stores, dataset, erased_keys, actor, went_back=went_back, dry_run=dry_run)
        people = [(one, name) for name in found.names if (one := registry.find(name))]
        for one, name in sorted(people, key=lambda pair: pair[0].first.erasure_id):
            done += _erase_again(stores, one, name, found.skipped, missing, now, actor, dry_run)
        done += samples.erase_restored(stores, registry, dry_run=dry_run)
        done += [f"Erasures cannot be applied to {one.place}: {one.text}." for one in missing]
        has_redis = not any(one.store == "redis" for one in missing)
        if has_redis and (count := person_redis.catch_up(stores.heat, registry.digest, dry_run=dry_run)):
            done.append(f"Redis has not seen every erasure, so it loses {plural(count, 'cached result')}.")
        if not dry_run:
            erasures.put_checked(stores.warm, found.clean, registry.digest)
        return done + _finish(stores, now, actor, missing, dry_run=dry_run)


def finish_regions(stores: Stores, now: datetime, actor: str) -> list[str]:
    """Finish the erasures that could not reach another region. It needs no names.

    Raises:
        NotReconciled: after a failover, this region must be erased from first.
        LeaseHeld: an erasure is running.
    """
    with _exclusive(stores):
        marks.require_reconciled(stores, "finish erasures")
        erased.synchronize(stores)
        return _finish(stores, now, actor, None)


def _exclusive(stores: Stores) -> AbstractContextManager[object]:
    return stores.warm.exclusive("erase", "a person", "Try again when the other erasure has finished.")


def _wait_for_migration(stores: Stores, wait_seconds: float) -> None:
    """Wait for a round of `tiering adopt` that began before the erasure was recorded, and may still copy the person."""
    is_held = retry_if_exception_type(errors.LeaseHeld)
    for attempt in Retrying(retry=is_held, stop=stop_after_delay(wait_seconds), reraise=True):
        with attempt, migration.exclusive(stores):
            pass


def _erase_again(
    stores: Stores,
    one: ErasedSubject,
    name: str,
    skipped: Collection[str],
    missing: Sequence[OutstandingPlace],
    now: datetime,
    actor: str,
    dry_run: bool,
) -> Iterator[str]:
    person, first = DataSubject(name, one.until, one.later), one.first
    plan = plan_erasure(stores, person, skipped)
    certified = erasures.kept_places(stores.warm, first.subject_hash)
    blocked = [obstacle for obstacle in plan.obstacles if obstacle.place not in certified]
    if not plan.erasable and not blocked:
        return
    rows = sum(item.row_count for item in plan.erasable)
    text = f"Erasure {first.erasure_id} is applied again to {plural(rows, 'row')}"
    if not dry_run:
        erasure = certificate.open_erasure(stores, replace(first, until=one.until, later=(), asked_by=actor))
        plan = rounds.run(stores, plan, person, erasure, now, actor, WAIT_SECONDS, skipped)
        purged = _purge_regions(stores, erased.registry(stores, is_synchronized=True), erasure)
        proof, outstanding = (
            asdict(ErasureProof.of_search(plan.found)),
            [*missing, *purged.outstanding(first.subject_hash)],
        )
        issued = certificate.issue(stores, erasure, proof, outstanding, now, actor, stays_open=bool(plan.erasable))
        text += f"; the certificate is {issued['object']}"
    yield f"{text}."
    yield from (f"Erasure {first.erasure_id} is outstanding in {obstacle}." for obstacle in blocked)


def _named_in_manifests(stores: Stores, proof: ErasureProof) -> list[Dataset]:
    """List the datasets with a trace in their Iceberg metadata: manifests keep the bounds of deleted files."""
    places = [hit.place for hit in proof.hits if ".avro" in hit.place]
    return [one for one in datasets(stores) if any(stores.lake.metadata_prefix(one.name) in place for place in places)]


def _purge_regions(stores: Stores, registry: ErasureRegistry, erasure: RunningErasure) -> regions.PurgeResult:
    purged = regions.purge(stores, registry, erased.erased_objects(stores, is_synchronized=True))
    erasures.record_regions(stores.warm, erasure, purged.deleted)
    return purged


def _keep_checked(stores: Stores, before: ErasureRegistry, after: ErasureRegistry, left: Collection[str]) -> None:
    """Note which lake objects and whether Redis are free of erased people, so that `reapply` need not read them."""
    keys = (key for dataset in datasets(stores) for key in lake.object_keys(stores, dataset))
    clean = {key for key in keys if stores.location(key) not in left}
    if before.requests:
        clean &= erasures.checked_keys(stores.warm, before.digest)
    erasures.put_checked(stores.warm, clean, after.digest)
    erasures.put_checked(stores.warm, search.search_lake(stores, after, ()).clean, after.digest)
    if not before.requests or person_redis.marker(stores.heat) == before.digest:
        person_redis.set_marker(stores.heat, after.digest)


def _finish(
    stores: Stores, now: datetime, actor: str, missing: Sequence[OutstandingPlace] | None, *, dry_run: bool = False
) -> list[str]:
    """Issue a new certificate for each erasure of which less is outstanding now.

    `missing` lists the lake objects that could not be searched; None if the lake was not searched at all.
    """
    unfinished = erasures.unfinished(stores.warm)
    if not unfinished:
        return []
    registry = erased.registry(stores, is_synchronized=True)
    purged = regions.purge(stores, registry, erased.erased_objects(stores, is_synchronized=True), dry_run=dry_run)
    requests = {request.subject_hash: request for request in registry.requests}
    configured, done = {stores.region, *stores.open_regions()}, []
    for earlier in unfinished:
        listed = [OutstandingPlace(**one) for one in earlier["outstanding"]]
        outstanding = [
            *(missing if missing is not None else (one for one in listed if one.store != "region")),
            *(one for one in listed if one.store == "region" and one.place not in configured),
            *purged.outstanding(earlier["subject_hash"]),
        ]
        if {(one.store, one.place) for one in listed} <= {(one.store, one.place) for one in outstanding}:
            continue
        if dry_run:
            done.append(f"Erasure {earlier['follows'] or earlier['erasure_id']} can be continued.")
            continue
        erasure = certificate.open_erasure(stores, replace(requests[earlier["subject_hash"]], asked_by=actor))
        kept = [place for place in earlier["places"] if place["state"] == "KEPT"]
        erasures.restore_places(stores.warm, erasure.erasure_id, kept)
        erasures.record_regions(stores.warm, erasure, purged.deleted)
        issued = certificate.issue(stores, erasure, earlier["proof"], outstanding, now, actor)
        state = "complete" if issued["complete"] else "continued"
        done.append(f"Erasure {erasure.follows} is {state}; the certificate is {issued['object']}.")
    return done
