"""Trim and recall. One `StubKeeper` per server does both, under one lock; every step can be killed and repeated."""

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
from tiering.gateway.plan.commands import STATE_DATABASE, StubCatalog
from tiering.gateway.plan.filters import stub_query
from tiering.gateway.plan.stubs import StubSummary, trim_obstacle
from tiering.gateway.stores.server import KEEPER, NAME, UpstreamServer
from tiering.gateway.stores.state import (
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
)
from tiering.gateway.traffic import RunningCommands
from tiering.model.text import plural
from tiering.originals.plan import VersionReference, batch_by_size, pack_refs, unpack_refs
from tiering.originals.store import Originals

STUBS_AT_ONCE = 500
_SEE_GUIDE = "See docs/guides/gateway.md#when-a-recall-fails."
_REQUESTED = {"todo": {"$exists": True}}


def digest_of(documents: Iterable[bytes]) -> bytes:
    """Hash the documents of a stub."""
    return hashlib.sha256(b"".join(documents)).digest()


@contextmanager
def open_keeper(
    url: SecretStr | None, originals: Callable[[], Originals], traffic: RunningCommands
) -> Iterator[StubKeeper]:
    """Become a server's only keeper, and finish what an earlier one left.

    The server lists a killed keeper's connections until it has run their last command. So once none is listed, no
    earlier delete can arrive after one of our recalls.

    Raises:
        LeaseHeld: another keeper is connected.
    """
    with closing(UpstreamServer(url, KEEPER + secrets.token_hex(4))) as server:
        if other_hosts := server.gateways():
            raise errors.LeaseHeld("serve", NAME, f"another gateway is connected from {other_hosts[0]}")
        with closing(StubKeeper(server, originals, traffic)) as keeper:
            yield keeper


class StubKeeper:
    """Thread-safe. After it has lost the server it refuses all work, and must be opened again.

    Attributes:
        recalls: namespace → a number that changes once recalled documents are back. Replaced, never changed.
    """

    def __init__(self, server: UpstreamServer, originals: Callable[[], Originals], traffic: RunningCommands) -> None:
        self.server, self.state, self.traffic, self._originals = server, GatewayState(server), traffic, originals
        self.address = server.address()
        self.recalls: Mapping[str, int] = {}
        self._moving, self._publishing = threading.Lock(), threading.Lock()
        self._is_lost = False
        self._catalog: StubCatalog | None = None
        self.state.install()
        self.state.delete_stubs({"todo": TRIM, "state": PROPOSED})
        for stub in self.state.find({"todo": TRIM, "state": TRIMMING}, "ns", "ids", "refs"):
            self._settle_interrupted_trim(stub)
        self._counted = self._summarised = self.state.count()
        self._publish_summaries(_merge_summaries({}, self.state.summaries()))

    def close(self) -> None:
        """Refuse further work, and wait for the current step."""
        self._is_lost = True
        with self._moving:
            pass

    def check(self) -> None:
        """Raise StoreUnavailable if the server was restored, has failed over, or has had another keeper."""
        with self._publishing:
            if self._is_lost or (self.state.record().get("version"), self.server.address()) != (
                self._version,
                self.address,
            ):
                self._is_lost = True
                raise _keeper_lost_error()

    def catalog(self) -> StubCatalog:
        """Return what the analysis of a command needs."""
        if catalog := self._catalog:
            return catalog
        with self._publishing:
            if self._catalog is None:
                indexes = {namespace: self.server.indexes(namespace) for namespace in self._summaries}
                self._catalog = StubCatalog(self._summaries, indexes, self.server.options(self._summaries))
            return self._catalog

    def forget_catalog(self) -> None:
        """Have the next command read indexes and views again."""
        with self._publishing:
            self._catalog = None

    def refresh(self) -> None:
        """Notice what was changed past the gateway: indexes, views, and stubs that a restore has added."""
        self.forget_catalog()
        last_count, self._counted = self._counted, self.state.count()
        if last_count == self._counted != self._summarised:  # once their number has stopped changing
            self._summarised = self._counted
            self._publish_summaries(_merge_summaries(self._summaries, self.state.summaries()))

    def warm_up(self) -> None:
        """Load the query engine by looking for nothing, so that the first recall does not wait for that."""
        with self._moving, suppress(errors.TieringError):
            if not self._is_lost:
                now = datetime.now(UTC)
                self._originals().find("", [VersionReference("", now, "", "", 0)], now)

    def serve_requests(self) -> bool:
        """Do one step of what other processes have asked for, and return whether there was any."""
        for request in list(self.state.find(_REQUESTED, "ns", "todo", limit=1)):
            namespace, todo = request["ns"], request["todo"]
            part = next(batch_stubs(self.state.find({"ns": namespace, "todo": todo}, "size", limit=STUBS_AT_ONCE)), [])
            if todo == TRIM:
                with self._moving, self._guard_write():
                    self._trim(namespace, part)
                return True
            try:
                self.put_back(namespace, part, datetime.now(UTC), may_lose=todo == SALVAGE)
            except errors.TieringError as exc:
                self.state.update_stubs({"ns": namespace, "todo": todo}, todo=None, problem=str(exc))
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
        """Insert the documents of one of `batch_stubs`, and record `used_at` or `now` as the time of their use."""
        with self._moving:
            if self._is_lost:
                raise _keeper_lost_error()
            stubs = list(self.state.find(id_filter(part), "state", "refs", "origin"))
            if any(stub["state"] in (PROPOSED, TRIMMING) for stub in stubs):  # not ours: a trim ends under this lock
                self._is_lost = True
                raise _keeper_lost_error()
            refs = [ref for stub in stubs if stub["state"] == TRIMMED for ref in unpack_refs(stub["refs"])]
            if not refs:
                return  # another client was faster
            if not may_lose:
                self.require_same_origin(namespace, stubs)
            documents = list(self._fetch(namespace, refs, now, may_lose))
            with self._guard_write(errors.TransientError):
                self.state.update_stubs(id_filter(stubs), census=None)  # or a count could see documents twice
                refused = self.server.reinsert(namespace, documents) if documents else []
                if refused and not may_lose:
                    cause = (
                        f"a unique index refuses {plural(len(refused), 'trimmed document')}, such as _id {refused[0]}"
                    )
                    hint = f"The same key was written past the gateway. {_SEE_GUIDE}"
                    raise errors.AlreadyExists("recall into", namespace, cause, hint)
                self.recalls = {**self.recalls, namespace: self.recalls.get(namespace, 0) + 1}
                if lost_count := may_lose and len(refs) - len(documents) + len(refused):
                    self.state.put_record(given_up=self.state.record().get("given_up", 0) + lost_count)
                # Other clients go ahead when they see the second change, so the wait for the replicas comes first.
                self.state.update_stubs(id_filter(stubs), is_durable=True, recalled_at=datetime.now(UTC))
                self.state.update_stubs(id_filter(stubs), state=RECALLED, used_at=used_at or now, refs=None, todo=None)
            self.traffic.counts["recalled_documents"] += len(documents) - len(refused)

    def _fetch(
        self, namespace: str, refs: Sequence[VersionReference], now: datetime, may_lose: bool
    ) -> Iterator[bytes]:
        try:
            yield from (original.document for original in self._originals().fetch(namespace, refs, now))
        except errors.VerificationError as exc:
            if not may_lose or isinstance(exc, errors.CorruptCopy):  # a damaged file also hides intact originals
                raise

    def _origin(self, namespace: str) -> dict[str, bytes | None]:
        return {
            "documents": self.server.collection_uuid(namespace),
            "stubs": self.server.collection_uuid(f"{STATE_DATABASE}.stubs"),
        }

    def require_same_origin(self, namespace: str, stubs: Sequence[Stub]) -> None:
        """Refuse to recall into a collection that was replaced while its stubs were not."""
        origin = self._origin(namespace)
        if any(stub["origin"] != origin and stub["origin"]["stubs"] == origin["stubs"] for stub in stubs):
            cause = f"it was dropped or restored past the gateway, without the database {STATE_DATABASE}"
            raise errors.PermanentError("recall into", namespace, cause, _SEE_GUIDE)

    def _trim(self, namespace: str, part: Sequence[Stub]) -> None:
        """Carry out proposals, except those whose documents are in use or have changed since they were verified."""
        stub_filter, summaries = id_filter(part), dict(self._summaries)
        if not self.state.has_stub({"ns": namespace, "used_at": {"$gte": NEVER}}):
            summaries.pop(namespace, None)  # from here on, the policy's current fields count
        self._publish_summaries(_merge_summaries(summaries, self.state.find(stub_filter, "ns", "summary")))
        # From here on, a command that reaches them waits for our lock.
        self.state.update_stubs(stub_filter, used_at=NEVER, origin=self._origin(namespace))
        if busy_reach := self.traffic.reach_in_use(self.server, self.catalog(), namespace):
            self.state.delete_stubs(stub_filter | stub_query(namespace, busy_reach))
        catalog = self.catalog()
        if trim_obstacle(catalog.options.get(namespace, {}), catalog.indexes[namespace]):
            self.state.delete_stubs(stub_filter)
        for stub in self.state.find(stub_filter, "ns", "ids", "refs", "digest"):
            documents = self.server.read(namespace, stub["ids"])
            if digest_of(documents) != stub["digest"]:
                self.state.delete_stubs(id_filter([stub]))
            elif not self.state.update_stubs(id_filter([stub]), state=TRIMMING):
                continue  # the run that proposed it was killed, and the next holder of its lock has withdrawn it
            elif self.server.remove_unchanged(namespace, stub["ids"], documents) == len(documents):
                self.state.update_stubs(id_filter([stub]), state=TRIMMED, todo=None)
            else:
                self._settle_interrupted_trim(stub)

    def _settle_interrupted_trim(self, stub: Stub) -> None:
        """End a trim that was interrupted, or met a direct client's write: the stub keeps what is absent."""
        present_ids = self.server.existing_ids(stub["ns"], stub["ids"])
        absent = {
            key: ref for key, ref in zip(stub["ids"], unpack_refs(stub["refs"]), strict=True) if key not in present_ids
        }
        if absent:
            refs = pack_refs(absent.values())
            self.state.update_stubs(
                id_filter([stub]), state=TRIMMED, todo=None, ids=list(absent), refs=refs, count=len(absent)
            )
        else:
            self.state.update_stubs(id_filter([stub]), state=PROPOSED)
            self.state.delete_stubs(id_filter([stub]))

    def _publish_summaries(self, summaries: Mapping[str, StubSummary]) -> None:
        with self._publishing:
            self._summaries, self._catalog, self._version = summaries, None, secrets.token_hex(8)
            self.state.put_record(version=self._version)

    @contextmanager
    def _guard_write(self, fatal: type[Exception] = Exception) -> Iterator[None]:
        """Give up being the keeper after an error that leaves open whether a write will take effect."""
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


def batch_stubs(stubs: Iterable[Stub]) -> Iterator[list[Stub]]:
    """Group stubs so that each group's documents fit into memory."""
    return batch_by_size(stubs, lambda stub: stub["size"])


def _keeper_lost_error() -> errors.StoreUnavailable:
    return errors.StoreUnavailable(
        "serve", NAME, "it was interrupted, restored or failed over", "The gateway reconnects."
    )
