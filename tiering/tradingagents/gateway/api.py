"""Gateway operations for the CLI and flows: move old documents out of MongoDB (trim) and back (recall).

These operations do not connect to the gateway. They write requests into the stubs, the records that describe trimmed
documents, and the gateway polls for those requests.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from tiering import errors
from tiering.lifecycle import Operation, begin_operation
from tiering.policy.gateway import HotWindow, parse_gateway
from tiering.policy.reader import suggest_name
from tiering.policy.spans import LATEST, subtract_span
from tiering.settings import Settings, read_policies
from tiering.stores.opening import Stores
from tiering.tradingagents.gateway.keeper import open_keeper
from tiering.tradingagents.gateway.plan.stubs import trim_obstacle
from tiering.tradingagents.gateway.protection import Protection, read_protection
from tiering.tradingagents.gateway.rebuild import RebuildOptions, RebuildResult, StubRebuild
from tiering.tradingagents.gateway.stores.server import NAME, UpstreamServer
from tiering.tradingagents.gateway.stores.state import (
    NEVER,
    RECALL,
    RECALLED,
    SALVAGE,
    TRIM,
    TRIMMED,
    GatewayState,
    id_filter,
)
from tiering.tradingagents.gateway.traffic import RunningCommands
from tiering.tradingagents.gateway.trim_proposals import propose_stubs
from tiering.tradingagents.gateway.window_check import is_not_yet_created, window_problem
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.stubs.compare import compare_collection, find_mismatches, require_matching
from tiering.tradingagents.stubs.plan.manifest import manifest_of
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import ServerStubs

APPLICATION = "tiering trim"
WAIT_SECONDS = 0.1
LOCK_WAIT_SECONDS = 600
"""How long to wait for a backup or for `tiering adopt follow` before moving documents out of MongoDB."""
Progress = Callable[[int, str], None]
"""A callback that receives the number of documents processed since its last call, and their collection."""


@dataclass(frozen=True, slots=True)
class TrimResult:
    """The result of moving a collection's old documents out of MongoDB (trimming).

    Attributes:
        postponed: The number of documents left for the next run, because they were in use or had just changed.
        problem: The reason why no documents can be moved out of this collection, if any.
        unprotected: The number of documents left in place because a restore of PostgreSQL could still lose their saved
            copies. `waits_for` explains what is missing.
        bypassing: The hosts from which the application bypasses the gateway, if that has stopped the run.
    """

    collection: str
    trimmed: int = 0
    postponed: int = 0
    problem: str = ""
    unprotected: int = 0
    waits_for: str = ""
    bypassing: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class RecallResult:
    """How many archived documents were copied back into a MongoDB collection, and how many were given up as lost."""

    collection: str
    recalled: int
    given_up: int


def windows_of(settings: Settings) -> dict[str, HotWindow]:
    """Read from the policy file how long each collection's documents stay in MongoDB (the section `hot_windows`)."""
    return {
        window.namespace: window for window in parse_gateway(read_policies(settings.policies), str(settings.policies))
    }


def scheduled_collections(settings: Settings) -> list[str]:
    """List the collections whose old documents the scheduled job should move out of MongoDB.

    A collection is added when an operator first moves its documents out, and removed when the operator brings them
    back.
    """
    if settings.platform_url is None:
        return []
    with closing(UpstreamServer(settings.platform_url, APPLICATION)) as server:
        enabled = GatewayState(server).record().get("scheduled", ())
    return [namespace for namespace in windows_of(settings) if namespace in enabled]


def trim(
    stores: Stores,
    settings: Settings,
    names: Sequence[str],
    now: datetime,
    progress: Progress,
    *,
    starts: bool = True,
    is_unprotected: bool = False,
) -> list[TrimResult]:
    """Move old documents out of the given MongoDB collections, or out of all collections in `hot_windows`.

    With `starts`, also add the collections to the scheduled job. Otherwise, skip those that are not scheduled. Unless
    `is_unprotected`, a document is removed only if its saved copy is backed up and older than the PITR window.

    Raises:
        BadArgument: A collection is not listed under `hot_windows` in the policy file.
        StoreUnavailable: No gateway is running.
        LeaseHeld: `tiering adopt` or another such run is still active after `LOCK_WAIT_SECONDS`.
    """
    windows = windows_of(settings)
    originals = Originals(stores)
    if not windows:
        hint = "Add that section, which sets how long documents stay in MongoDB. See docs/tradingagents/gateway.md."
        raise errors.BadArgument(
            "trim with", str(settings.policies), "the policy file has no section `hot_windows`", hint
        )
    is_named = starts and bool(names)
    names = _select_collections("trim", names, list(windows))

    with closing(UpstreamServer(settings.platform_url, APPLICATION)) as server:
        _require_gateway(server)
        if starts:
            originals.install()
        with begin_operation(stores, Operation.TRIM, wait_seconds=LOCK_WAIT_SECONDS):
            state = GatewayState(server)

            # A killed run may have left proposals that the gateway is still carrying out.
            _await_trims(server)
            protection = Protection(LATEST, "") if is_unprotected else read_protection(stores, settings)
            StubRecord(stores.warm).forget_ended()

            enabled = {*state.record().get("scheduled", ()), *(names if starts else ())}
            # These stay scheduled, so that they are trimmed once the platform has created them.
            unused = set() if is_named else {name for name in names if is_not_yet_created(server, name)}
            problems = {name: window_problem(server, windows[name]) for name in names if name in enabled - unused}
            # A window that can match nothing is not scheduled. One that has stubs stays, so that the flow reports it.
            idle = {name for name, problem in problems.items() if problem and not state.has_stub({"ns": name})}
            state.put_record(scheduled=sorted(enabled - idle))

            results = []
            for name, problem in problems.items():
                if problem:
                    results.append(TrimResult(name, problem=problem))
                else:
                    results.append(_trim_collection(server, originals, windows[name], protection, now, progress))
            return results


def recall_all(
    stores: Stores, settings: Settings, names: Sequence[str], progress: Progress, *, may_lose: bool = False
) -> list[RecallResult]:
    """Copy all archived documents back into the given MongoDB collections, and stop archiving those collections.

    An empty `names` selects all collections. No gateway needs to be running. With `may_lose`, give up on documents
    whose saved copy is missing, or that a unique index rejects.

    Raises:
        PermanentError: Some documents could not be copied back. The others stay, so the call can be repeated.
    """
    originals = Originals(stores)
    with (
        closing(UpstreamServer(settings.platform_url, APPLICATION)) as server,
        begin_operation(stores, Operation.RECALL),
    ):
        state = GatewayState(server)
        results = []
        _drain_requests(server, originals, settings, lambda: None)
        record = state.record()
        stubs = ServerStubs(server)
        stub_record = StubRecord(stores.warm)
        trimmed_names = {*stubs.namespaces(), *stub_record.identities()}
        names = _select_collections("recall", names, sorted({*windows_of(settings), *trimmed_names}))
        require_matching(stubs, stub_record, "bring back", trimmed_names.intersection(names))

        # Unschedule first, so that the flow does not trim again what an interrupted recall has brought back.
        if record:
            state.put_record(scheduled=[name for name in record.get("scheduled", ()) if name not in names])

        for name in names:
            absent_filter = {"ns": name, "used_at": NEVER}
            given_up = state.record().get("given_up", 0)
            total = remaining = state.count_documents(absent_filter)

            def advance(name: str = name) -> None:
                nonlocal remaining
                before = remaining
                remaining = state.count_documents({"ns": name, "used_at": NEVER})
                progress(before - remaining, name)

            state.update_stubs(absent_filter | {"state": TRIMMED}, todo=SALVAGE if may_lose else RECALL, problem=None)
            _drain_requests(server, originals, settings, advance)
            for stub in list(state.find(absent_filter, "problem", limit=1)):
                raise errors.PermanentError(
                    "bring back",
                    name,
                    stub.get("problem", "the gateway lost the request"),
                    "See docs/tradingagents/gateway.md#when-a-recall-fails.",
                )

            state.delete_stubs({"ns": name})
            if name in trimmed_names:
                stub_record.end(name, stub_record.names(name))
                stub_record.put_identity(name, None)
                stubs.unbind(name)
            given_up = state.record().get("given_up", 0) - given_up
            results.append(RecallResult(name, total - given_up, given_up))
        return results


def recall_stubs(stores: Stores, settings: Settings, stub_ids: Sequence[object]) -> int:
    """Copy the given groups of archived documents (stubs) back into MongoDB, and return the number of documents.

    Raises:
        PermanentError: One of the groups could not be copied back.
    """
    with closing(UpstreamServer(settings.platform_url, APPLICATION)) as server:
        state = GatewayState(server)
        chosen = {"_id": {"$in": stub_ids}, "state": TRIMMED}
        _drain_requests(server, Originals(stores), settings, lambda: None)
        count = state.count_documents(chosen)
        state.update_stubs(chosen, todo=RECALL, problem=None)
        _drain_requests(server, Originals(stores), settings, lambda: None)
        for stub in list(state.find(chosen, "ns", "problem", limit=1)):
            raise errors.PermanentError(
                "bring back",
                stub["ns"],
                stub.get("problem", "the gateway lost the request"),
                "See docs/tradingagents/gateway.md#when-a-recall-fails.",
            )
        return count


def rebuild(
    stores: Stores, settings: Settings, names: Sequence[str], options: RebuildOptions, now: datetime, progress: Progress
) -> list[RebuildResult]:
    """Rebuild the records of archived documents (stubs) for collections that no longer match those records.

    The gateway refuses to serve such collections, for example after a restore. An empty `names` selects all of them.
    The errors are the same as for `StubRebuild.run`.
    """
    windows = windows_of(settings)
    originals = Originals(stores)
    with (
        closing(UpstreamServer(settings.platform_url, APPLICATION)) as server,
        begin_operation(stores, Operation.RECALL),
    ):
        mismatches = find_mismatches(ServerStubs(server), StubRecord(stores.warm).identities())
        names = _select_collections("rebuild the stubs of", names, sorted({*windows, *mismatches}))
        state = GatewayState(server)
        results = []
        for name in (name for name in names if name in mismatches):
            results.append(StubRebuild(server, originals, name, windows.get(name), options, now).run(progress))
            if results[-1].trimmed:
                state.put_record(scheduled=sorted({*state.record().get("scheduled", ()), name}))
        return results


def _trim_collection(
    server: UpstreamServer,
    originals: Originals,
    window: HotWindow,
    protection: Protection,
    now: datetime,
    progress: Progress,
) -> TrimResult:
    namespace = window.namespace
    state = GatewayState(server)
    options = server.options([namespace]).get(namespace, {})
    if problem := trim_obstacle(options, []) or trim_obstacle({}, server.indexes(namespace)):
        return TrimResult(namespace, problem=problem)

    server_stubs = ServerStubs(server)
    record = StubRecord(originals.stores.warm)
    evidence, cause = compare_collection(server_stubs, namespace, record.identities().get(namespace))
    if cause:
        return TrimResult(namespace, problem=f"{cause}; run `tiering gateway rebuild`")

    # A recalled stub keeps its documents from being proposed. Deleting the unused stubs lets them be trimmed again.
    state.delete_stubs(
        {"ns": namespace, "state": RECALLED, "used_at": {"$gt": NEVER, "$lte": subtract_span(now, window.unused)}}
    )

    proposed = trimmed = unprotected = 0
    bypassing = ()
    for stubs, waiting_count in propose_stubs(server, originals, window, now, protection.until):
        unprotected += waiting_count
        if not stubs:
            continue

        # The ledger records the manifests before the gateway can delete anything, so that a stub can be rebuilt for
        # every marker in any dump.
        record.put_identity(namespace, evidence.uuids.stubs, has_stubs=bool(evidence.stubs))
        record.add(namespace, [(manifest_of(stub), datetime.now(UTC)) for stub in stubs])
        state.add(stubs)
        _await_trims(server)
        proposed += sum(stub["count"] for stub in stubs)
        # The gateway deletes the proposals that it rejects, so the remaining stubs are the trimmed ones.
        count = state.count_documents(id_filter(stubs))
        trimmed += count
        progress(count, namespace)
        if bypassing := tuple(state.record().get("bypassing", ())):
            break

    # This also ends the ledger's record of the rejected proposals.
    require_matching(server_stubs, record, "trim", [namespace])
    waits_for = protection.reason if unprotected else ""
    return TrimResult(namespace, trimmed, proposed - trimmed, "", unprotected, waits_for, bypassing)


def _await_trims(server: UpstreamServer) -> None:
    while GatewayState(server).has_stub({"todo": TRIM}):
        _require_gateway(server)
        time.sleep(WAIT_SECONDS)


def _require_gateway(server: UpstreamServer) -> None:
    if not server.gateways():
        hint = (
            "The application can read moved documents only through Tiering's MongoDB proxy. Start it with `tiering "
            "gateway`, and connect the application to it. See docs/tradingagents/gateway.md."
        )
        raise errors.StoreUnavailable("trim", NAME, "no gateway is running", hint)


def _drain_requests(
    server: UpstreamServer, originals: Originals, settings: Settings, advance: Callable[[], None]
) -> None:
    """Wait until all pending requests to move documents out of or back into MongoDB have been carried out.

    If no gateway is running, carry them out in this process.
    """
    while GatewayState(server).has_stub({"todo": {"$exists": True}}):
        if not server.gateways():
            # LeaseHeld means that a gateway has started meanwhile, and will serve the requests.
            with (
                suppress(errors.LeaseHeld),
                open_keeper(settings.platform_url, lambda: originals, RunningCommands()) as keeper,
            ):
                while keeper.serve_requests():
                    advance()
        time.sleep(3 * WAIT_SECONDS)
        advance()


def _select_collections(operation: str, names: Sequence[str], known_names: Sequence[str]) -> Sequence[str]:
    for name in names:
        if name not in known_names:
            raise errors.BadArgument(
                operation,
                name,
                "the collection is not listed under `hot_windows` in the policy file",
                suggest_name(name, known_names),
            )
    return names or known_names
