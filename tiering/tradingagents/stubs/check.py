"""Check that every document that Tiering's proxy (the gateway) moved out of MongoDB still has its saved copy.

`tiering fsck`, `tiering reconcile`, `tiering delete` and the verification of backups use this check.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.context import open_current_stores
from tiering.lifecycle.plan import FindingCode, FsckFinding
from tiering.model.reconcile import Loss
from tiering.model.text import plural
from tiering.policy.trading_names import ORIGINALS, is_originals
from tiering.stores.opening import Stores
from tiering.tradingagents.plan.originals import VersionReference
from tiering.tradingagents.stubs.compare import find_mismatches, require_matching
from tiering.tradingagents.stubs.plan.comparison import Document
from tiering.tradingagents.stubs.plan.manifest import Manifest
from tiering.tradingagents.stubs.resolve import ResolvedStub, StubResolver
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import ABSENT, STUBS, ServerStubs, open_stubs

log = logging.getLogger(__name__)

ManifestFilter = Callable[[str, Manifest], bool]


@dataclass(frozen=True, slots=True)
class UnresolvedStubs:
    """The number of a collection's archived documents whose saved copies are missing, with one example."""

    namespace: str
    documents: int
    example: str

    def __str__(self) -> str:
        return f"no tier contains a copy of {plural(self.documents, 'trimmed document')}, such as {self.example}"


def resolve_stubs(
    stores: Stores, stubs: ServerStubs | None, now: datetime, is_wanted: ManifestFilter = lambda *_: True
) -> Iterator[tuple[str, ResolvedStub]]:
    """Look up the saved copies for each group of archived documents, and yield (collection, result) pairs.

    The groups are read from MongoDB or, if `stubs` is None, from Tiering's metadata database.
    """
    record = StubRecord(stores.warm)
    for name in sorted(stubs.namespaces() if stubs else record.identities()):
        manifests = stubs.manifests(name, ABSENT) if stubs else record.manifests(name, record.names(name))
        wanted = (manifest for manifest in manifests if is_wanted(name, manifest))
        for resolved in StubResolver(stores, name, now).resolve(wanted):
            yield name, resolved


def find_unresolved(stores: Stores, stubs: ServerStubs | None, now: datetime) -> list[UnresolvedStubs]:
    """List the collections that have archived documents whose saved copies are missing from every tier."""
    unresolved: dict[str, UnresolvedStubs] = {}
    for name, resolved in resolve_stubs(stores, stubs, now):
        if missing := resolved.missing:
            count = len(missing) + (unresolved[name].documents if name in unresolved else 0)

            # The ledger's manifests may have a hash in place of an `_id`, so their example is a date.
            example = f"_id {missing[0].id}" if stubs else f"one of {missing[0].at:%F}"
            unresolved[name] = UnresolvedStubs(name, count, example)
    return list(unresolved.values())


def trimmed_refs(
    stores: Stores, stubs: ServerStubs, namespace: str, now: datetime, only: Document | None = None
) -> Iterator[VersionReference]:
    """Yield references to a collection's documents that have been moved out of MongoDB, or are about to be.

    Documents of erased people are omitted. The reference has an empty hash if the saved copy is missing.
    """
    if namespace in stubs.namespaces([namespace.partition(".")[0]]):
        for resolved in StubResolver(stores, namespace, now).resolve(stubs.manifests(namespace, only)):
            yield from resolved.refs()


def check_stubs(stores: Stores, now: datetime) -> list[FsckFinding]:
    """Check the documents archived from MongoDB for `tiering fsck`, and report wrong records and missing copies."""
    try:
        mismatches, unresolved = _check_configured_server(stores, now, is_dry=True)
    except errors.TieringError as exc:
        return [FsckFinding(FindingCode.UNREADABLE, STUBS, str(exc))]
    findings = [FsckFinding(FindingCode.STUBS_DIFFER, name, cause) for name, cause in mismatches.items()]
    return findings + [FsckFinding(FindingCode.MISSING_ORIGINAL, lost.namespace, str(lost)) for lost in unresolved]


def reconcile_stubs(stores: Stores, now: datetime, *, dry_run: bool) -> list[Loss]:
    """After a restore, update Tiering's records of archived MongoDB documents, and report those that are lost.

    If the check fails, for example because the application's server is unreachable, this only logs a warning.
    """
    try:
        _, unresolved = _check_configured_server(stores, now, is_dry=dry_run)
    except errors.TieringError as exc:
        log.warning("trimmed documents were not checked; run `tiering fsck` later: %s", exc)
        return []
    return [Loss(ORIGINALS, lost.namespace, lost.documents, str(lost)) for lost in unresolved]


def require_resolvable(stubs: ServerStubs, subject: str, now: datetime) -> None:
    """Raise VerificationError unless the archived documents that a restored MongoDB backup refers to are available.

    The backup's records of those documents must match its collections, and Tiering must have their saved copies.
    """
    problems = [f"{name}: {cause}" for name, cause in find_mismatches(stubs, {}).items()]
    try:
        with open_current_stores() as stores:
            problems += [f"{lost.namespace}: {lost}" for lost in find_unresolved(stores, stubs, now)]
    except errors.TieringError as exc:
        # A failure of the configured stores says nothing about the backup, so the error must be transient.
        raise errors.StoreUnavailable(
            "resolve the stubs in", subject, str(exc), "Correct that problem, and verify the backup again."
        ) from exc
    if problems:
        raise errors.VerificationError(
            "verify", subject, problems[0], "To check the live data, run `tiering fsck`. Then take a new backup."
        )


def named_rows(stores: Stores, begin: datetime, end: datetime, now: datetime) -> Iterator[tuple[str, VersionReference]]:
    """Yield (collection, reference) for every archived document in a time range, and possibly for some others.

    Tiering's metadata database is read as well as MongoDB, which may be unconfigured or may have lost its records.
    """
    resolved_names = set[tuple[str, str]]()

    def is_wanted(namespace: str, manifest: Manifest) -> bool:
        is_new = (namespace, manifest.name) not in resolved_names
        return is_new and any(begin <= member.at < end for member in manifest.members)

    with open_stubs(stores.platform_url) if stores.platform_url else nullcontext() as stubs:
        # The source None is the ledger's record. Without a server, `stubs` is None too, and the record is read once.
        for source in dict.fromkeys((stubs, None)):
            for namespace, resolved in resolve_stubs(stores, source, now, is_wanted):
                resolved_names.add((namespace, resolved.manifest.name))
                yield from ((namespace, original.ref) for original in resolved.found)


def _check_configured_server(
    stores: Stores, now: datetime, *, is_dry: bool
) -> tuple[dict[str, str], list[UnresolvedStubs]]:
    """Check the application's MongoDB, and return the collections with wrong archive records and the missing copies."""
    if not any(is_originals(dataset.name, dataset.key) for dataset in stores.policies.datasets):
        return {}, []
    if stores.platform_url is None:
        return {}, find_unresolved(stores, None, now)

    # The server is checked even if the ledger knows of no trim: the ledger may have been restored to a time before the
    # first trim.
    identities = StubRecord(stores.warm).identities()
    with open_stubs(stores.platform_url) as stubs:
        try:
            mismatches = find_mismatches(stubs, identities)
        except errors.TieringError as exc:
            if identities:
                raise

            # No trim is recorded, so the server may simply have been retired after its adoption.
            log.warning("TIERING_PLATFORM_URL was not checked for stubs: %s", exc.cause)
            return {}, []

        if not is_dry:
            require_matching(stubs, StubRecord(stores.warm), "reconcile", stubs.namespaces() - mismatches.keys())
        return mismatches, find_unresolved(stores, stubs, now)
