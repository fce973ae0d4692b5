"""Implement `tiering gateway rebuild`, which recreates the records of archived documents after a restore.

The gateway needs one such record (a stub) for each group of documents that was moved out of MongoDB. The stubs are
rebuilt from their counterparts in the application's database (the markers), and from Tiering's metadata database.

A rebuild can be interrupted and repeated. Until the rebuild has finished, the gateway refuses to serve the collection
and does not change the collection's stubs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from operator import itemgetter

from tiering import errors
from tiering.model.text import plural
from tiering.policy.gateway import HotWindow
from tiering.tradingagents.gateway.keeper import batch_stubs
from tiering.tradingagents.gateway.plan.stubs import Document, token_fields, trim_obstacle
from tiering.tradingagents.gateway.stores import codec
from tiering.tradingagents.gateway.stores.server import UpstreamServer
from tiering.tradingagents.gateway.stores.state import NEVER, GatewayState, Stub, id_filter, trimmed_fields
from tiering.tradingagents.gateway.trim_proposals import stub_of
from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.plan.originals import Original
from tiering.tradingagents.stubs.compare import record_stubs, require_matching
from tiering.tradingagents.stubs.plan.comparison import MARKERS, WRITING_MARKERS, WRITING_STUBS
from tiering.tradingagents.stubs.plan.manifest import build_manifest, pack_manifest
from tiering.tradingagents.stubs.resolve import ResolvedStub, StubResolver
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import ServerStubs, marker_of, new_stub_id

_OPERATION = "rebuild the stubs of"
_LOSS_HINT = (
    "If PostgreSQL was restored, recover it to a later time. Otherwise, add --accept-loss to give up these documents."
)


@dataclass(frozen=True, slots=True)
class RebuildOptions:
    """The options of `tiering gateway rebuild`, which recreates the records of archived documents after a restore.

    Attributes:
        dumped_at: When the restored dump began. This is needed if the dump does not record what was archived.
        is_complete: Whether the restored collection contains all its documents.
        may_lose: Whether to give up on documents that cannot be recovered.
    """

    dumped_at: datetime | None = None
    is_complete: bool = False
    may_lose: bool = False


@dataclass(slots=True)
class RebuildResult:
    """The result of `tiering gateway rebuild`: what became of the documents that a restored dump lacked."""

    collection: str
    trimmed: int = 0
    in_mongodb: int = 0
    erased: int = 0
    given_up: int = 0


@dataclass
class StubRebuild:
    """Rebuilds the records of one collection's archived documents (its stubs), for example after a restore.

    The caller must hold `Lock.ADOPT`. If `window` is None, the documents are reinserted into MongoDB instead.
    """

    server: UpstreamServer
    originals: Originals
    namespace: str
    window: HotWindow | None
    options: RebuildOptions
    now: datetime

    def __post_init__(self) -> None:
        self._stubs = ServerStubs(self.server)
        self._state = GatewayState(self.server)
        self._record = StubRecord(self.originals.stores.warm)
        self._result = RebuildResult(self.namespace)

    def run(self, progress: Callable[[int, str], None]) -> RebuildResult:
        """Discard the collection's records of archived documents, recreate them, and return the document counts.

        Raises:
            BadArgument: The restored dump does not record which documents were archived, and the options do not say.
            VerificationError: Tiering has no record of some archived documents, or their saved copies are missing.
        """
        namespace = self.namespace
        stubs = self._stubs
        record = self._record
        markers = self._prepare_markers()
        self._state.discard_stubs(namespace)
        resolver = StubResolver(self.originals.stores, namespace, self.now)
        resolved = resolver.resolve(record.manifests(namespace, [marker["manifest"] for marker in markers]))
        sized = (
            {"_id": marker["_id"], "resolved": stub, "size": _size_of_originals(stub)}
            for marker, stub in zip(markers, resolved, strict=True)
        )
        for part in batch_stubs(sized):
            self._rebuild_part(part)
            progress(sum(len(stub["resolved"].found) for stub in part), namespace)
        stubs.bind(namespace)
        require_matching(stubs, record, _OPERATION, [namespace])
        return self._result

    def _prepare_markers(self) -> list[Document]:
        """Return the markers, newest first, of the archived groups of documents whose records must be rebuilt.

        A marker is the entry for such a group in the application's own database. All other markers are removed.
        """
        namespace = self.namespace
        stubs = self._stubs
        record = self._record
        evidence = stubs.evidence(namespace)

        # The current stubs are about to be discarded, but another dump's markers may still name their manifests.
        record_stubs(stubs, record, namespace, [stub["_id"] for stub in evidence.trimmed])
        markers = evidence.needed_markers if evidence.has_own_markers else self._markers_from_record()
        known_names = record.known_names(namespace)
        unknown_count = sum(marker["count"] for marker in markers if marker["manifest"] not in known_names)
        self._give_up(unknown_count, "Tiering has no record of")
        markers = [marker for marker in markers if marker["manifest"] in known_names]

        self._state.install()

        # While the header says WRITING_MARKERS, a repeated rebuild does not trust the half-written markers.
        if not evidence.has_own_markers:
            stubs.bind(namespace, WRITING_MARKERS)
            stubs.put_markers(namespace, markers)

        # Binding makes the collection count as not replaced, and `needed_markers` then omits recalled markers. Clear
        # the flag first, so that a rebuild that is killed here does not lose them.
        stubs.set_recalled(namespace, id_filter(markers), is_recalled=False)
        stubs.bind(namespace, WRITING_STUBS if evidence.has_own_markers else WRITING_MARKERS)
        stubs.remove_markers(namespace, {"$nor": [id_filter(markers)]})
        stubs.bind(namespace, WRITING_STUBS)
        return sorted(markers, key=itemgetter("_id"), reverse=True)

    def _markers_from_record(self) -> list[Document]:
        namespace = self.namespace
        at = self.options.dumped_at
        if self.options.is_complete:
            return []
        if at is None:
            hint = (
                "Pass the time at which the dump began with --dumped-at. If the dump contains every document, pass "
                "--complete instead."
            )
            raise errors.BadArgument(
                _OPERATION,
                namespace,
                f"the restored dump lacks the markers in {MARKERS}, which record the documents that were moved out",
                hint,
            )
        if self._record.is_forgotten(namespace, at) and not self.options.may_lose:
            hint = (
                "Restore a later dump, or set TIERING_PLATFORM_URL to an empty server and run `tiering adopt "
                "restore --at TIME`. Otherwise, add --accept-loss to give up the documents that are not recorded."
            )
            raise errors.VerificationError(
                _OPERATION,
                namespace,
                "Tiering no longer has a complete record of which documents were moved out at the time of the dump",
                hint,
            )
        manifests = self._record.manifests(namespace, self._record.names(namespace, at))
        return [marker_of(new_stub_id(), manifest) for manifest in manifests]

    def _rebuild_part(self, part: Sequence[Document]) -> None:
        namespace = self.namespace
        store = self.originals
        refs = [row.ref for marker in part for row in marker["resolved"].found]
        stored = {original.ref: original for original in store.find(namespace, refs, self.now)}
        saved = table.read_saved_times(store.stores, store.dataset, namespace, refs, self.now)
        for marker in part:
            resolved: ResolvedStub = marker["resolved"]
            intact = [stored[row.ref] for row in resolved.found if row.ref in stored]
            self._give_up(len(resolved.missing) + len(resolved.found) - len(intact), "no tier contains a copy of")
            self._result.erased += len(resolved.manifest.members) - len(resolved.found) - len(resolved.missing)

            absent = self._select_absent(intact)
            if stub := self._describe(absent):
                manifest = build_manifest([original.ref for original in absent], saved)
                self._record.add(namespace, [(manifest, self.now)])
                stub |= trimmed_fields(stub["ids"]) | {"_id": marker["_id"], "manifest": pack_manifest(manifest)}
                stub |= {"used_at": NEVER, "origin": self._state.origin(namespace)}
                self._state.add([{name: value for name, value in stub.items() if value is not None}])
                self._stubs.put_markers(namespace, [marker_of(marker["_id"], manifest)])
                self._result.trimmed += len(absent)
            else:
                # No stub can describe these documents any longer, so they return to the server.
                refused = self.server.reinsert(namespace, [original.document for original in absent]) if absent else []
                self._give_up(len(refused), "a unique index refuses")
                self._stubs.remove_markers(namespace, id_filter([marker]))
                self._result.in_mongodb += len(absent) - len(refused)

    def _select_absent(self, originals: Sequence[Original]) -> list[Original]:
        """Return the saved documents that are neither in MongoDB nor in a newer group of archived documents."""
        by_id = {codec.decode(original.document)["_id"]: original for original in originals}
        present_ids = self.server.existing_ids(self.namespace, list(by_id))
        self._result.in_mongodb += len(present_ids)
        taken_ids = present_ids | self._state.listed_ids(self.namespace, list(by_id))
        return [original for key, original in by_id.items() if key not in taken_ids]

    def _describe(self, originals: Sequence[Original]) -> Stub | None:
        """Build one record (a stub) for all these archived documents, or return None if they cannot stay archived."""
        window = self.window
        indexes = self.server.indexes(self.namespace)
        if window is None or trim_obstacle({}, indexes):
            return None
        stub = stub_of(window, token_fields([*window.series, *window.lookups], indexes, window.time), originals)
        return stub if stub and stub["count"] == len(originals) else None

    def _give_up(self, count: int, cause: str) -> None:
        if count and not self.options.may_lose:
            cause += f" {plural(count, 'trimmed document')}"
            raise errors.VerificationError(_OPERATION, self.namespace, cause, _LOSS_HINT)
        self._result.given_up += count


def _size_of_originals(stub: ResolvedStub) -> int:
    return sum(original.ref.size for original in stub.found)
