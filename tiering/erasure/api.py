"""Erase people from every tier and region, and repeat erasures that a restore or a failover has undone.

Tiering never records the ID of an erased person. The metadata database, the audit trail, the certificate and the
compliance records contain only a keyed hash of the ID. When a restore brings the person's rows back, `reapply_erasures`
recognizes the rows by that hash.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from itertools import chain
from typing import Any

from tiering.embedded import remove_abandoned
from tiering.erasure import certificate, lake, regions, rounds, samples, search
from tiering.erasure.effects import effects_of
from tiering.erasure.identities import locate_people as locate_people
from tiering.erasure.identities import require_definitions, resolve_people
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import (
    SCAN_MEGABYTES_PER_SECOND,
    UNTIL_QUERIED,
    UNTIL_REPEATED,
    DataSubject,
    OutstandingPlace,
    RunningErasure,
    RunningErasures,
    refusal_error,
)
from tiering.erasure.rounds import ErasurePlan as ErasurePlan
from tiering.erasure.rounds import ErasurePlans
from tiering.erasure.rounds import plan_erasure as plan_erasure
from tiering.erasure.rounds import plan_erasures as plan_erasures
from tiering.erasure.search import list_unsearched as list_unsearched
from tiering.erasure.search import subject_datasets as subject_datasets
from tiering.erasure.stores import redis as erasure_redis
from tiering.erasure.verification import ErasureProof, TraceSearch
from tiering.erasure.verification import list_kept_copies as list_kept_copies
from tiering.erasure.verification import verify_erasure as verify_erasure
from tiering.erasure.verification import verify_erasures as verify_erasures
from tiering.hooks.loader import load_platform
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.compliance import read_erased_objects, read_registry, synchronize_records
from tiering.lifecycle.lake import require_datasets_readable
from tiering.lifecycle.plan import ErasedSubject, ErasureRegistry, ErasureRequest, hash_aliases, keyed_hash
from tiering.lifecycle.schema import SubjectSurvey, survey_subjects
from tiering.model import Dataset
from tiering.model.subjects import IdType, TypedId, derive_ids
from tiering.model.text import plural
from tiering.policy.trading_names import ORIGINALS
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger.compliance import server_time
from tiering.stores.opening import Stores
from tiering.stores.postgres.side_copies import end_kept_side_copies

WAIT_SECONDS = 600.0


def erase_person(
    stores: Stores, person: DataSubject, reason: str, actor: str, now: datetime, **options: Any
) -> dict[str, Any]:
    """Erase one person's data from every tier and region, and return the erasure certificate.

    The options and errors are the same as for `erase_people`.
    """
    return erase_people(stores, [person], reason, actor, now, **options)[0]


def erase_people(
    stores: Stores,
    people: Sequence[DataSubject],
    reason: str,
    actor: str,
    now: datetime,
    *,
    except_locked: bool = False,
    wait_seconds: float = WAIT_SECONDS,
    backup_days: int = 0,
    scan_rate: float = SCAN_MEGABYTES_PER_SECOND,
) -> list[dict[str, Any]]:
    """Erase several people's data from every tier and region, and return one certificate per person, in order.

    After a crash, call the function again to resume. Rows that are written during the erasure may remain, and a second
    run erases them.

    `except_locked` skips rows under a legal hold or S3 Object Lock, and the certificate lists those rows with their end
    dates. `wait_seconds` limits how long to wait if the person's rows are being moved. `backup_days` is the longest
    time that a backup is kept, which tells when the last backup with the person expires. `scan_rate` limits the scans,
    in MB/s, and 0 means no limit.

    Raises:
        NotReconciled: A database or bucket was restored, so Tiering may not know every copy. Nothing was changed.
        SchemaMismatch: The column that identifies people is missing or cannot be compared. Nothing was changed.
        ErasureRefused: A legal hold or S3 Object Lock blocks the erasure. Nothing was changed.
        DocumentConflict: An upsert created a second, partial version of a moved document. Nothing was changed.
        InDeepArchive: Archived files must be restored before they can be searched. The restore was requested, nothing
            was changed, and the error says when to retry.
        LeaseHeld: A move or a copy by `tiering adopt` did not finish in time, or another erasure is running. Retry.
    """
    with begin_operation(stores, Operation.ERASE, actor):
        require_datasets_readable(stores, [dataset.name for dataset in subject_datasets(stores)], now)
        locator = locate_people(stores, list(dict.fromkeys(people)), scan_rate)
        plans = plan_erasures(stores, locator)
        if any(plan.obstacles for plan in plans.values()) and not except_locked:
            raise refusal_error([plans[person].obstacles for person in people])
        for column in locator.survey.columns:
            if affected_people := {item.person for item in rounds.erasable_places(plans, column)}:
                effects_of(column.dataset).require_no_conflict(stores, column, list(affected_people))

        # Holds, locks and conflicts are refused before this first write. Erasures that a restored ledger has lost are
        # put back before new ones are opened, so that an open erasure is resumed.
        synchronize_records(stores)
        old_registry = read_registry(stores, is_synchronized=True)
        certificate.restore_erasure_rows(stores, old_registry, actor)

        # A later reapplication erases only rows dated up to `until`, because the ID may be reused. Rows that exist now
        # with a future date are therefore recorded by their times.
        until = min(now, server_time(stores.warm))
        later_times = rounds.times_after(stores, plans, locator, until)
        salts = certificate.salts_for(old_registry, [person.name for person in plans])
        erasures = {}
        for person, salt in zip(plans, salts, strict=True):
            later = tuple(sorted(later_times[person]))
            subject_hash = keyed_hash(salt, person.name)
            request = ErasureRequest(0, salt.hex(), subject_hash, reason, actor, until, until, later, backup_days)
            erasures[person] = certificate.open_erasure(stores, _with_aliases(request, person))

        # A round of `tiering adopt` that began before the requests were recorded can still copy the people's documents.
        load_platform().wait_for_adoption(stores, wait_seconds)
        end_kept_side_copies(stores.warm)
        remove_abandoned(stores.scratch_dir)  # a killed keeper holds no lock, but has left its copy
        certificates = _erase_and_certify(stores, plans, locator, erasures, old_registry, now, actor, wait_seconds)
        return [certificates[person] for person in people]


def _with_aliases(request: ErasureRequest, person: DataSubject) -> ErasureRequest:
    """Return the erasure request with hashes of the other forms of the person's ID, such as its UUID form.

    Forms that no column uses yet are included too.
    """
    ids = person.ids.union(*map(derive_ids, person.ids_in(IdType.TEXT)))
    return replace(request, aliases=hash_aliases(bytes.fromhex(request.salt), person.name, ids))


def _erase_and_certify(
    stores: Stores,
    plans: ErasurePlans,
    locator: RowLocator,
    erasures: RunningErasures,
    old_registry: ErasureRegistry,
    now: datetime,
    actor: str,
    wait_seconds: float,
) -> dict[DataSubject, dict[str, Any]]:
    """Erase the people's data, scan all storage for leftovers, and issue a certificate for each person.

    If the scan finds rows or Iceberg manifests that can be erased, the erasure and the scan are repeated once.
    """
    registry = ErasureRegistry([*old_registry.requests, *(erasure.request for erasure in erasures.values())])
    plans = rounds.run_rounds(stores, plans, locator, erasures, now, actor, wait_seconds)
    purge_result = _purge_regions(stores, registry, erasures.values())
    missing_places = lake.list_missing_objects(stores, subject_datasets(stores))
    remaining_places = {(item.person, item.place) for item in rounds.all_places(plans)}
    unclean_places = {place for _, place in remaining_places} | {item.place for item in missing_places}
    _record_clean_objects(stores, locator.survey, old_registry, registry, unclean_places)

    subject_hashes = {erasure.request.subject_hash for erasure in erasures.values()}
    trace_search = TraceSearch(stores, locator, erasures.values())
    proofs = trace_search.run(purge_result.unfinished_regions(subject_hashes))

    # The rounds reread only the row positions of their first scan, so they can miss rows that were written since.
    remaining_datasets = {(item.person, item.dataset) for item in rounds.all_places(plans)}
    has_new_rows = trace_search.subject_tables - remaining_places or trace_search.queried_datasets - remaining_datasets
    stale_datasets = _datasets_with_manifest_hits(
        stores, [proofs[person] for person in plans if not plans[person].found]
    )
    if has_new_rows:
        locator.forget_positions()
        plans = rounds.run_rounds(stores, plan_erasures(stores, locator), locator, erasures, now, actor, wait_seconds)
    for dataset in stale_datasets:
        lake.purge_old_objects(stores, dataset, [], erasures, actor)
    if has_new_rows or stale_datasets:
        purge_result = _purge_regions(stores, registry, erasures.values())
        proofs = TraceSearch(stores, locator, erasures.values()).run(purge_result.unfinished_regions(subject_hashes))

    certificates = {}
    for person, erasure in erasures.items():
        in_regions = purge_result.outstanding(erasure.request.subject_hash)
        outstanding = list(dict.fromkeys((*missing_places, *proofs[person].unsearched, *in_regions)))
        certificates[person] = certificate.issue_certificate(
            stores, erasure, asdict(proofs[person]), outstanding, now, actor, stays_open=bool(plans[person].erasable)
        )
    erasure_ledger.forget_scanned_pieces(stores.warm)
    return certificates


def reapply_erasures(stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[str]:
    """Erase people again whose data came back through a restore, a failover or an import.

    Incomplete erasures are finished too. Rows that are dated after a person's erasure are kept, and so are rows under a
    legal hold or S3 Object Lock. Each person who is erased again gets a new certificate that refers to the first.

    Returns:
        Messages for the user about what was erased again, and about what cannot be erased yet.
    """
    if not dry_run:
        synchronize_records(stores)
    registry = read_registry(stores, is_synchronized=not dry_run)
    if not registry.requests:
        return []
    with begin_operation(stores, Operation.REAPPLY_ERASURES, actor, dry_run=dry_run):
        # A restore may have brought traces back to pieces that an interrupted search recorded as clean.
        if not dry_run:
            erasure_ledger.forget_scanned_pieces(stores.warm)
        messages = certificate.restore_erasure_rows(stores, registry, actor, dry_run=dry_run)
        erased_keys = read_erased_objects(stores, is_synchronized=not dry_run)
        survey = survey_subjects(stores)
        search_result = search.search_stores(stores, survey, registry, erased_keys)
        # In a dry run, the ledger still names the objects that erasures have replaced.
        missing_places = [
            *lake.list_missing_objects(stores, subject_datasets(stores), erased_keys if dry_run else ()),
            *search_result.unreadable,
            *list_unsearched(survey),
        ]

        was_restored = bool(messages or search_result.names)
        for dataset in subject_datasets(stores):
            messages += lake.purge_manifests(
                stores, dataset, erased_keys, actor, went_back=was_restored, dry_run=dry_run
            )
        for requests in _group_by_run(search_result.names):
            require_definitions(stores)
            # The scans are not paced, because a recovery is waiting for them.
            locator = resolve_people(stores, survey, list(requests), 0, search_result.unread)
            missing_places += [place for place in list_unsearched(locator.survey) if place not in missing_places]
            # An object without a known hash can still have a spelling or a parent's key that was found only now.
            has_new_ids = any(not new.ids <= old.ids for new, old in zip(locator.people, requests, strict=True))
            skipped_keys = search_result.unread if has_new_ids else search_result.skipped
            messages += _reapply_together(stores, requests, locator, skipped_keys, missing_places, now, actor, dry_run)
        messages += samples.erase_restored_samples(stores, registry, dry_run=dry_run)
        messages += [f"Erasures cannot be applied to {place.place}: {place.text}." for place in missing_places]

        has_redis = not any(place.store == "redis" for place in missing_places)
        if has_redis and (count := erasure_redis.purge_stale_cache(stores.heat, registry.digest, dry_run=dry_run)):
            messages.append(
                f"Redis may still contain data of erased people, so Tiering removes {plural(count, 'cached result')}."
            )
        if not dry_run:
            erasure_ledger.put_checked_keys(stores.warm, search_result.clean, search.search_digest(registry, survey))
        return messages + _finish_erasures(stores, now, actor, missing_places, dry_run=dry_run)


def finish_regions(stores: Stores, now: datetime, actor: str) -> list[str]:
    """Finish the erasures that are incomplete because another region was unreachable.

    People are recognized by the stored hashes of their IDs, so the IDs themselves are not needed.

    Raises:
        NotReconciled: A failover has happened, and the erasures must be repeated in this region first.
        LeaseHeld: Another erasure is running.
    """
    with begin_operation(stores, Operation.FINISH_ERASURES, actor):
        synchronize_records(stores)
        return _finish_erasures(stores, now, actor, None)


def _group_by_run(recognized: search.Recognized) -> list[dict[DataSubject, ErasureRequest]]:
    """Group previously erased people so that each group can be erased again in one run.

    People share a group if their erasures apply to the same row timestamps. Each group maps a person to that person's
    first erasure request.
    """
    ids: dict[ErasedSubject, set[TypedId]] = {}
    for subject, typed_id in recognized:
        is_name = typed_id.space == IdType.TEXT
        ids.setdefault(subject, set()).update(derive_ids(typed_id.text) if is_name else [typed_id])
    groups: dict[object, dict[DataSubject, ErasureRequest]] = {}
    for subject in sorted(ids, key=lambda subject: subject.first.erasure_id):
        name = next((text for space, text in ids[subject] if space == IdType.TEXT), subject.first.subject_hash)
        person = DataSubject(name, subject.until, subject.later, frozenset(ids[subject]))
        group = groups.setdefault((subject.until, subject.later), {})
        group[person] = replace(subject.first, until=subject.until, later=())
    return list(groups.values())


def _reapply_together(
    stores: Stores,
    requests: Mapping[DataSubject, ErasureRequest],
    locator: RowLocator,
    skipped_keys: Collection[str],
    missing_places: Sequence[OutstandingPlace],
    now: datetime,
    actor: str,
    dry_run: bool,
) -> Iterator[str]:
    plans = {}
    new_obstacles = {}
    for person, plan in plan_erasures(stores, locator, skipped_keys).items():
        kept_places = erasure_ledger.kept_places(stores.warm, requests[person].subject_hash)
        new_obstacles[person] = [obstacle for obstacle in plan.obstacles if obstacle.place not in kept_places]
        if plan.erasable or new_obstacles[person]:
            plans[person] = plan

    endings = dict.fromkeys(plans, "")
    remaining: ErasurePlans = {}
    if plans and not dry_run:
        if len(plans) < len(requests):  # the others get no new certificate
            locator = RowLocator(list(plans), locator.survey, scan_rate=0)
        erasures = {
            person: certificate.open_erasure(stores, _with_aliases(replace(requests[person], asked_by=actor), person))
            for person in plans
        }
        remaining = rounds.run_rounds(stores, plans, locator, erasures, now, actor, WAIT_SECONDS, skipped_keys)
        purge_result = _purge_regions(stores, read_registry(stores, is_synchronized=True), erasures.values())
        limits = list_kept_copies(stores, locator)
        for person, erasure in erasures.items():
            proof = asdict(ErasureProof.from_search(remaining[person].found, limits))
            outstanding = [*missing_places, *purge_result.outstanding(erasure.request.subject_hash)]
            document = certificate.issue_certificate(
                stores, erasure, proof, outstanding, now, actor, stays_open=bool(remaining[person].erasable)
            )
            endings[person] = f"; the certificate is {document['object']}"

    for person, plan in plans.items():
        title = f"Erasure {requests[person].erasure_id}"
        row_count = sum(item.row_count for item in plan.erasable)
        yield f"{title} is applied again to {plural(row_count, 'row')}{endings[person]}."
        yield from (f"{title} is outstanding in {obstacle}." for obstacle in new_obstacles[person])
        for item in remaining[person].erasable if remaining else ():
            yield f"{title} is outstanding in {item.place}: {plural(item.row_count, 'row')} stayed."


def _datasets_with_manifest_hits(stores: Stores, proofs: Sequence[ErasureProof]) -> list[Dataset]:
    """List the datasets whose Iceberg manifests still mention an erased person.

    This can happen because manifests keep the minimum and maximum column values of deleted files.
    """
    hits = chain.from_iterable(proof.hits for proof in proofs)
    places = [hit.place for hit in hits if ".avro" in hit.place]
    datasets = []
    for dataset in subject_datasets(stores):
        if any(stores.lake.metadata_prefix(dataset.name) in place for place in places):
            datasets.append(dataset)
    return datasets


def _purge_regions(
    stores: Stores, registry: ErasureRegistry, erasures: Collection[RunningErasure]
) -> regions.PurgeResult:
    purge_result = regions.purge_regions(stores, registry, read_erased_objects(stores, is_synchronized=True))
    for erasure in erasures:
        erasure_ledger.record_regions(stores.warm, erasure.erasure_id, purge_result.deleted)
    return purge_result


def _record_clean_objects(
    stores: Stores,
    survey: SubjectSurvey,
    old_registry: ErasureRegistry,
    new_registry: ErasureRegistry,
    unclean_places: Collection[str],
) -> None:
    """Record which Parquet files, and whether Redis, hold no erased person, so that later searches skip them."""
    # A reapplication searches without the documents' `_id`s, which only this run has added.
    survey = replace(survey, links={name: link for name, link in survey.links.items() if name != ORIGINALS})
    keys = (key for dataset in subject_datasets(stores) for key in lake.object_keys(stores, dataset))
    clean_keys = {key for key in keys if stores.location(key) not in unclean_places}

    # This run searched only for its own people. An object is clean only if it was also checked for all earlier ones,
    # and likewise Redis below.
    if old_registry.requests:
        clean_keys &= erasure_ledger.checked_keys(stores.warm, search.search_digest(old_registry, survey))
    digest = search.search_digest(new_registry, survey)
    erasure_ledger.put_checked_keys(stores.warm, clean_keys, digest)
    erasure_ledger.put_checked_keys(stores.warm, search.search_lake(stores, survey, new_registry, ()).clean, digest)
    if not old_registry.requests or erasure_redis.read_marker(stores.heat) == old_registry.digest:
        erasure_redis.set_marker(stores.heat, new_registry.digest)


def _finish_erasures(
    stores: Stores,
    now: datetime,
    actor: str,
    missing_places: Sequence[OutstandingPlace] | None,
    *,
    dry_run: bool = False,
) -> list[str]:
    """Continue the incomplete erasures, and issue a new certificate for each erasure that has made progress.

    An erasure makes progress when it reaches a location that it had to skip before. `missing_places` lists the
    locations that could not be searched this time, and is None if the Parquet files were not searched at all.
    """
    certificates = erasure_ledger.list_unfinished_certificates(stores.warm)
    if not certificates:
        return []
    registry = read_registry(stores, is_synchronized=True)
    purge_result = regions.purge_regions(
        stores, registry, read_erased_objects(stores, is_synchronized=True), dry_run=dry_run
    )
    requests = {request.subject_hash: request for request in registry.requests}
    region_names = {stores.region, *stores.open_regions()}
    messages = []
    for old_certificate in certificates:
        old_places = [OutstandingPlace(**item) for item in old_certificate["outstanding"]]
        if missing_places is not None:
            unsearched = [item for item in old_places if item.until in (UNTIL_QUERIED, UNTIL_REPEATED)]
            outstanding = list(dict.fromkeys((*missing_places, *unsearched)))
        else:
            outstanding = [item for item in old_places if item.store != "region"]
        # A region that is no longer configured was not purged, so it stays outstanding.
        outstanding += [item for item in old_places if item.store == "region" and item.place not in region_names]
        outstanding += purge_result.outstanding(old_certificate["subject_hash"])
        if {(item.store, item.place) for item in old_places} <= {(item.store, item.place) for item in outstanding}:
            continue
        if dry_run:
            messages.append(f"Erasure {old_certificate['follows'] or old_certificate['erasure_id']} can be continued.")
            continue

        erasure = certificate.open_erasure(stores, replace(requests[old_certificate["subject_hash"]], asked_by=actor))
        kept_places = [place for place in old_certificate["places"] if place["state"] == "KEPT"]
        erasure_ledger.restore_places(stores.warm, erasure.erasure_id, kept_places)
        erasure_ledger.record_regions(stores.warm, erasure.erasure_id, purge_result.deleted)
        proof = old_certificate["proof"] | {"unsearched": [asdict(p) for p in outstanding if p.store == "dataset"]}
        was_found = old_certificate.get("found", True)
        document = certificate.issue_certificate(stores, erasure, proof, outstanding, now, actor, was_found=was_found)
        state = "complete" if document["complete"] else "continued"
        messages.append(f"Erasure {erasure.follows} is {state}; the certificate is {document['object']}.")
    return messages
