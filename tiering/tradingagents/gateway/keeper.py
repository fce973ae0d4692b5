"""Delete old documents from MongoDB (trim) and reinsert them (recall), on behalf of Tiering's MongoDB proxy.

Each server has one `StubKeeper`, which performs both operations under the same lock. The keeper maintains a small
record (a stub) for each group of deleted documents. Every step can be interrupted and repeated safely.
"""

from __future__ import annotations

import hashlib
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.model.text import plural
from tiering.tradingagents.gateway.guard import StubGuard
from tiering.tradingagents.gateway.plan.commands import StubCatalog
from tiering.tradingagents.gateway.plan.filters import stub_query
from tiering.tradingagents.gateway.plan.stubs import StubSummary, narrow_times, trim_obstacle
from tiering.tradingagents.gateway.stores.server import KEEPER, NAME, UpstreamServer
from tiering.tradingagents.gateway.stores.state import (
    NEVER,
    PROPOSED,
    RECALLED,
    SALVAGE,
    TRIM,
    TRIMMED,
    TRIMMING,
    GatewayState,
    Stub,
    id_filter,
    ids_of,
    trimmed_fields,
)
from tiering.tradingagents.gateway.traffic import RunningCommands
from tiering.tradingagents.originals.plan import VersionReference, batch_by_size
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.stubs.plan.manifest import Manifest, StubMember, manifest_of, pack_manifest, unpack_refs
from tiering.tradingagents.stubs.resolve import ResolvedStub, StubResolver
from tiering.tradingagents.stubs.stores.record import StubRecord

STUBS_AT_ONCE = 500
_SEE_GUIDE = "See docs/tradingagents/gateway.md#when-a-recall-fails."
_REQUESTED = {"todo": {"$exists": True}}


def digest_of(documents: Iterable[bytes]) -> bytes:
    """Return the SHA-256 hash of the concatenated BSON documents."""
    return hashlib.sha256(b"".join(documents)).digest()


@contextmanager
def open_keeper(
    url: SecretStr | None, originals: Callable[[], Originals], traffic: RunningCommands
) -> Iterator[StubKeeper]:
    """Open the `StubKeeper` that moves documents out of and back into a MongoDB server. Only one may be open.

    Any deletion that the previous keeper left unfinished is cleaned up. MongoDB lists a killed keeper's connections
    until their last command has run. Once none is listed, no delete from an earlier keeper can arrive after this keeper
    has reinserted documents.

    Raises:
        LeaseHeld: Another keeper is connected.
    """
    with closing(UpstreamServer(url, KEEPER + secrets.token_hex(4))) as server:
        if other_hosts := server.gateways():
            raise errors.LeaseHeld(
                "serve",
                NAME,
                f"another gateway is connected from {other_hosts[0]}",
                "Only one gateway can serve a MongoDB. Use that gateway, or stop it first.",
            )
        with closing(StubKeeper(server, originals, traffic)) as keeper:
            keeper.guard.start(lambda: StubRecord(originals().stores.warm))
            yield keeper


class StubKeeper:
    """Moves old documents out of MongoDB, and reinserts them when they are needed. It is thread-safe.

    After losing its connection to the server, it refuses all work and must be reopened.

    Attributes:
        recalls: The number of completed reinsertions per collection. The mapping is replaced and never mutated.
    """

    def __init__(self, server: UpstreamServer, originals: Callable[[], Originals], traffic: RunningCommands) -> None:
        self.server = server
        self.state = GatewayState(server)
        self.traffic = traffic
        self._originals = originals
        self.address = server.address()
        self.recalls: Mapping[str, int] = {}
        self._moving = threading.Lock()
        self._publishing = threading.RLock()
        self._is_lost = False
        self._catalog: StubCatalog | None = None
        self._summaries: Mapping[str, StubSummary] = {}
        self.state.install()
        self.guard = StubGuard(server, self._reload_summaries)

        # Clean up after a killed keeper. A proposal has deleted nothing and can be dropped, but a stub in the state
        # `trimming` may have deleted any part of its documents.
        self.state.delete_stubs({"todo": TRIM, "state": PROPOSED})
        for stub in self.state.find({"todo": TRIM, "state": TRIMMING}, "ns", "ids", "refs", "manifest"):
            self._settle_interrupted_trim(stub)
        self._counted = self._summarised = self.state.count()

    def close(self) -> None:
        """Refuse further work, and wait for any running deletion or reinsertion of documents to finish."""
        self._is_lost = True
        self.guard.close()
        with self._moving:
            pass

    def check(self) -> None:
        """Raise StoreUnavailable if MongoDB was restored, has failed over, or was taken over by another gateway."""
        with self._publishing:
            # Each keeper writes a random version to the server, so a restore or another keeper changes it.
            if self._is_lost or (self.state.record().get("version"), self.server.address()) != (
                self._version,
                self.address,
            ):
                self._is_lost = True
                raise _keeper_lost_error()
        self.guard.check()

    def catalog(self) -> StubCatalog:
        """Return the cached information needed to decide which archived documents a command could touch.

        It consists of a summary of each collection's archived documents, and the collections' indexes and options.
        """
        if catalog := self._catalog:
            return catalog
        with self._publishing:
            if self._catalog is None:
                indexes = {namespace: self.server.indexes(namespace) for namespace in self._summaries}
                self._catalog = StubCatalog(self._summaries, indexes, self.server.options(self._summaries))
            return self._catalog

    def forget_catalog(self) -> None:
        """Clear the cached indexes and collection options, so that the next command reads them from MongoDB again."""
        with self._publishing:
            self._catalog = None

    def refresh(self) -> None:
        """Pick up changes made without the gateway: indexes, views, and restored records of archived documents."""
        self.forget_catalog()
        last_count = self._counted
        self._counted = self.state.count()

        # A reload reads every stub's summary, so it waits until the number of stubs has stopped changing.
        if last_count == self._counted != self._summarised:
            self._summarised = self._counted
            self._reload_summaries()
        self.guard.discover()
        self.guard.remove_dump_markers(lambda: self.traffic.is_dumping(self.server))

    def warm_up(self) -> None:
        """Load the query engine in advance, so that the first request for archived documents is not slowed down."""
        with self._moving, suppress(errors.TieringError):
            if not self._is_lost:
                now = datetime.now(UTC)
                self._originals().find("", [VersionReference("", now, "", "", 0)], now)

    def serve_requests(self) -> bool:
        """Carry out one batch of pending requests to move documents out of or back into MongoDB.

        Return False if no request is pending.
        """
        for request in list(self.state.find(_REQUESTED, "ns", "todo", limit=1)):
            namespace = request["ns"]
            todo = request["todo"]
            part = next(batch_stubs(self.state.find({"ns": namespace, "todo": todo}, "size", limit=STUBS_AT_ONCE)), [])
            if todo == TRIM:
                with self._moving, self._guard_write():
                    self._trim(namespace, part)
                return True

            try:
                self.put_back(namespace, part, datetime.now(UTC), may_lose=todo == SALVAGE)
            except errors.TieringError as exc:
                # Missing originals fail only this batch. Any other error fails all such requests of the collection.
                is_partial = isinstance(exc, errors.VerificationError)
                failed = id_filter(part) if is_partial else {"ns": namespace, "todo": todo}
                self.state.update_stubs(failed, todo=None, problem=str(exc))
            return True
        return False

    def put_back(
        self,
        namespace: str,
        part: Sequence[Stub],
        now: datetime,
        *,
        used_at: datetime | None = None,
        may_lose: bool = False,
    ) -> None:
        """Reinsert groups of archived documents (stubs) into MongoDB, and record `used_at` or `now` as their last use.

        If some documents of a group cannot be found, its stub is reduced to those documents. The caller must therefore
        query the stubs again.

        Raises:
            VerificationError: None of the documents can be found in any tier.
        """
        with self._moving:
            if self._is_lost:
                raise _keeper_lost_error()
            self.guard.prepare_change(namespace)
            stubs = list(
                self.state.find(id_filter(part), "state", "count", "ids", "refs", "manifest", "first", "is_dated")
            )

            # This keeper's trims end before they release the lock, so an unfinished trim is not its own.
            if any(stub["state"] in (PROPOSED, TRIMMING) for stub in stubs):
                self._is_lost = True
                raise _keeper_lost_error()
            if not (stubs := [stub for stub in stubs if stub["state"] == TRIMMED]):
                return  # another client was faster

            stores = self._originals().stores
            resolver = StubResolver(stores, namespace, now, has_documents=True)
            whole = list[Stub]()
            partial = list[Stub]()
            for stub, resolved in zip(stubs, resolver.resolve(map(manifest_of, stubs)), strict=True):
                stub |= {"resolved": resolved, "lost_ids": self._lost_ids(namespace, stub, resolved)}
                if may_lose or not stub["lost_ids"]:
                    whole.append(stub)
                elif resolved.found:
                    partial.append(stub)
            if not (whole or partial):
                lost_ids = [key for stub in stubs for key in stub["lost_ids"]]
                cause = (
                    f"Tiering cannot find {plural(len(lost_ids), 'moved document')} in any tier, including _id "
                    f"{lost_ids[0]}"
                )
                raise errors.VerificationError("recall into", namespace, cause, _SEE_GUIDE)

            # The documents are inserted before their stubs change. After a crash in between, the recall is repeated and
            # skips the `_id`s that exist.
            with self._guard_write(errors.TransientError):
                self._insert(namespace, stubs, may_lose)
                # Other clients proceed as soon as they see the new `used_at`, so wait for the replicas before that.
                self.state.update_stubs(id_filter(whole), is_durable=True, recalled_at=datetime.now(UTC))
                self.guard.unmark(namespace, whole, is_dumping=self.traffic.is_dumping(self.server))
                self.state.update_stubs(
                    id_filter(whole), state=RECALLED, used_at=used_at or now, refs=None, manifest=None, todo=None
                )
                remainders = [self._keep_lost(namespace, stub) for stub in partial]

            # The recall has succeeded. If the ledger is unreachable, the next `require_matching` updates the record.
            with suppress(errors.TieringError):
                record = StubRecord(stores.warm)
                record.add(namespace, [(manifest, now) for manifest in remainders])
                record.end(namespace, [stub["resolved"].manifest.name for stub in (*whole, *partial)])

    def _lost_ids(self, namespace: str, stub: Stub, resolved: ResolvedStub) -> list[Any]:
        """List the `_id`s in a group of archived documents that exist neither in Tiering's storage nor in MongoDB."""
        ids = _select_ids(stub, resolved.manifest, resolved.missing) if resolved.missing else []
        present_ids = self.server.existing_ids(namespace, ids)
        return [key for key in ids if key not in present_ids]

    def _insert(self, namespace: str, stubs: Sequence[Stub], may_lose: bool) -> None:
        rows = sorted((row for stub in stubs for row in stub["resolved"].found), key=lambda row: row.ref.id)

        # Remove the census first, or a concurrent count would include the documents both from it and from the server.
        self.state.update_stubs(id_filter(stubs), census=None)
        refused = self.server.reinsert(namespace, [row.document for row in rows]) if rows else []
        if refused and not may_lose:
            cause = f"a unique index refuses {plural(len(refused), 'moved document')}, such as _id {refused[0]}"
            hint = f"A client that bypassed the gateway has written a document with the same key. {_SEE_GUIDE}"
            raise errors.AlreadyExists("recall into", namespace, cause, hint)

        self.recalls = {**self.recalls, namespace: self.recalls.get(namespace, 0) + 1}
        self.traffic.counts["recalled_documents"] += len(rows) - len(refused)
        if may_lose:
            lost_count = len(refused) + sum(stub["count"] for stub in stubs) - len(rows)
            if lost_count:
                self.state.put_record(given_up=self.state.record().get("given_up", 0) + lost_count)

    def _keep_lost(self, namespace: str, stub: Stub) -> Manifest:
        """Reduce the record of a group of archived documents (a stub) to those that could not be found and reinserted.

        Fewer commands then depend on the missing documents. Return the new list of the group's documents.
        """
        resolved: ResolvedStub = stub["resolved"]
        remainder = resolved.manifest.without([row.ref for row in resolved.found])
        changes = trimmed_fields(_select_ids(stub, resolved.manifest, remainder.members))

        # A pending request stays on the stub, so that its next step fails and reports the missing originals.
        del changes["todo"]
        changes |= narrow_times(stub, [member.at for member in resolved.missing])
        self.state.update_stubs(id_filter([stub]), is_durable=True, manifest=pack_manifest(remainder), **changes)
        self.guard.mark(namespace, stub, remainder)
        return remainder

    def _trim(self, namespace: str, part: Sequence[Stub]) -> None:
        """Delete from MongoDB the groups of documents (stubs) that have been proposed for archiving.

        A group is skipped if its documents are in use, or have changed since their saved copies were verified.
        """
        stub_filter = id_filter(part)
        try:
            self.guard.prepare_change(namespace)
        except errors.PermanentError:
            # The run that proposed the stubs reports the mismatch.
            self.state.delete_stubs(stub_filter)
            return

        # Recorded first, so that the run that finds its proposals rejected can say why.
        bypassing = self.traffic.bypassing_clients(self.server)
        self.state.put_record(bypassing=bypassing)
        if bypassing:
            self.state.delete_stubs(stub_filter)
            return

        # Publish the summaries before deleting: a command outside them is forwarded without a query for stubs.
        with self._publishing:
            summaries = dict(self._summaries)
            if not self.state.has_stub({"ns": namespace, "used_at": {"$gte": NEVER}}):
                # No earlier stub is left, so the summary starts again with the policy's current fields.
                summaries.pop(namespace, None)
            self._publish_summaries(_merge_summaries(summaries, self.state.find(stub_filter, "ns", "summary")))
        # Claim the stubs before listing the running commands. A later command finds the claim and waits for the
        # keeper's lock, and an earlier command is in the listing.
        self.state.update_stubs(stub_filter, used_at=NEVER, origin=self.state.origin(namespace))
        if busy_reach := self.traffic.reach_in_use(self.server, self.catalog(), namespace):
            self.state.delete_stubs(stub_filter | stub_query(namespace, busy_reach))

        # The collection's options or indexes may have changed since the proposal.
        catalog = self.catalog()
        if trim_obstacle(catalog.options.get(namespace, {}), catalog.indexes[namespace]):
            self.state.delete_stubs(stub_filter)

        for stub in self.state.find(stub_filter, "ns", "ids", "refs", "manifest", "digest"):
            documents = self.server.read(namespace, stub["ids"])
            if digest_of(documents) != stub["digest"]:
                self.state.delete_stubs(id_filter([stub]))
            # The update matches nothing if the proposal has been withdrawn meanwhile.
            elif self.state.update_stubs(id_filter([stub]), state=TRIMMING):
                self._remove_documents(stub, documents)

    def _remove_documents(self, stub: Stub, documents: Sequence[bytes]) -> None:
        """Delete one group of archived documents (a stub's documents) from MongoDB, unless a dump is running."""
        namespace = stub["ns"]
        manifest = manifest_of(stub)

        # The marker precedes the check and the delete, so that any dump that begins later has it. A running dump may
        # already have read the markers.
        self.guard.mark(namespace, stub, manifest)
        is_dumping = self.traffic.is_dumping(self.server)
        if not is_dumping and self.server.remove_unchanged(namespace, stub["ids"], documents) == len(documents):
            self.state.update_stubs(id_filter([stub]), manifest=pack_manifest(manifest), **trimmed_fields(stub["ids"]))
        elif remainder := self._settle_interrupted_trim(stub):
            self.guard.mark(namespace, stub, remainder)

    def _settle_interrupted_trim(self, stub: Stub) -> Manifest | None:
        """Reduce a group's record (its stub) to the documents that an interrupted deletion really removed from MongoDB.

        Return the new list of the group's documents. If nothing was deleted, remove the stub and return None. A
        deletion can be interrupted by a crash, by a running dump, or by a write that bypasses the gateway.
        """
        present_ids = self.server.existing_ids(stub["ns"], stub["ids"])
        refs = dict(zip(stub["ids"], unpack_refs(stub["refs"]), strict=True))
        if absent_ids := [key for key in refs if key not in present_ids]:
            remainder = manifest_of(stub).without([ref for key, ref in refs.items() if key in present_ids])
            changes: dict[str, Any] = trimmed_fields(absent_ids) | ({"census": None} if present_ids else {})
            self.state.update_stubs(id_filter([stub]), manifest=pack_manifest(remainder), **changes)
            return remainder

        # The marker goes first, because a marker without a stub is a mismatch. `delete_stubs` skips the state
        # `trimming`, so the state is reset.
        self.guard.unmark(stub["ns"], [stub])
        self.state.update_stubs(id_filter([stub]), state=PROPOSED)
        self.state.delete_stubs(id_filter([stub]))
        return None

    def _reload_summaries(self) -> None:
        with self._publishing:
            self._publish_summaries(_merge_summaries(self._summaries, self.state.summaries()))

    def _publish_summaries(self, summaries: Mapping[str, StubSummary]) -> None:
        with self._publishing:
            self._summaries = summaries
            self._catalog = None
            self._version = secrets.token_hex(8)
            self.state.put_record(version=self._version)

    @contextmanager
    def _guard_write(self, fatal: type[Exception] = Exception) -> Iterator[None]:
        """Wrap a write to MongoDB, and refuse all further work if a `fatal` error leaves its outcome uncertain."""
        try:
            self.check()
            yield
        except fatal:
            self._is_lost = True
            raise


def _merge_summaries(base: Mapping[str, StubSummary], stubs: Iterable[Mapping[str, Any]]) -> dict[str, StubSummary]:
    summaries = dict(base)
    for stub in stubs:
        summary = StubSummary(**stub["summary"])
        summaries[stub["ns"]] = summaries.get(stub["ns"], summary) | summary
    return summaries


def _select_ids(stub: Stub, manifest: Manifest, members: Iterable[StubMember]) -> list[Any]:
    ids = dict(zip(manifest.members, ids_of(stub), strict=True))
    return [ids[member] for member in members]


def batch_stubs(stubs: Iterable[Stub]) -> Iterator[list[Stub]]:
    """Split records of archived documents (stubs) into batches whose documents fit into memory together."""
    return batch_by_size(stubs, lambda stub: stub["size"])


def _keeper_lost_error() -> errors.StoreUnavailable:
    return errors.StoreUnavailable(
        "serve",
        NAME,
        "the connection was interrupted, or MongoDB was restored or failed over",
        "Try again shortly. The gateway reconnects automatically.",
    )
