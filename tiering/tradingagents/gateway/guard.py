"""Stop the MongoDB proxy (the gateway) from serving a collection whose records of archived documents are wrong.

Each group of documents that was moved out of MongoDB is recorded twice. One record (the stub) is in the gateway's
database. The other record (the marker) is in the application's own database, so that dumps include it. This module
keeps the two records consistent. If either record was changed outside the gateway, the gateway refuses commands on that
collection.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from tiering import errors
from tiering.tradingagents.gateway.plan.commands import StubCatalog, reach_of
from tiering.tradingagents.gateway.plan.stubs import Document
from tiering.tradingagents.gateway.stores.server import UpstreamServer
from tiering.tradingagents.gateway.stores.state import ANY_DOCUMENT, GatewayState, Stub, id_filter
from tiering.tradingagents.stubs.compare import find_mismatches, require_matching
from tiering.tradingagents.stubs.plan.comparison import MARKERS, STATE_DATABASE, RecordedIdentity, mismatch_error
from tiering.tradingagents.stubs.plan.manifest import Manifest, manifest_of
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import ABSENT, STUBS, ServerStubs, marker_of

LEDGER_POLL_SECONDS = 5.0
LEDGER_WAIT_SECONDS = 5.0


class StubGuard:
    """Detects MongoDB collections that no longer match the records of their archived documents (stubs).

    The class is thread-safe. A background thread polls Tiering's metadata database.

    Attributes:
        mismatches: Maps each collection that must not be served to the reason. The mapping is replaced and never
            mutated, so readers need no lock.
    """

    def __init__(self, server: UpstreamServer, on_change: Callable[[], None]) -> None:
        self._stubs = ServerStubs(server)
        self._state = GatewayState(server)
        self._on_change = on_change
        self.mismatches: Mapping[str, str] = {}
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._has_polled = threading.Event()
        self._namespaces = self._stubs.namespaces()
        self._identities = dict[str, RecordedIdentity]()
        self._catalog: object = None
        self._marker_counts = Counter[str]()
        self._stub_count = 0
        self._kept_for_dump = set(self._namespaces)

    def start(self, open_record: Callable[[], StubRecord]) -> None:
        """Start polling Tiering's metadata database, and check each collection's records of archived documents.

        Also write any markers (the copies of those records in the application's database) that are missing because of a
        crash.
        """
        threading.Thread(target=self._poll_ledger, args=(open_record,), name="stub record", daemon=True).start()

        # Only the ledger can distinguish a server that was never trimmed from one that has lost stubs and markers.
        if not self._namespaces:
            self._has_polled.wait(LEDGER_WAIT_SECONDS)
        self.check()
        for namespace in self._namespaces - self.mismatches.keys():
            self._bind(namespace)

    def close(self) -> None:
        """Stop the background thread that polls Tiering's metadata database."""
        self._closed.set()

    def discover(self) -> None:
        """Search all databases again for collections with archived documents, since a restore may have added some."""
        with self._lock:
            self._namespaces = self._stubs.namespaces()

    def check(self) -> None:
        """Update `mismatches` if another process has changed a collection or the records of its archived documents.

        Changes are detected cheaply, from collection UUIDs, header documents and document counts.
        """
        with self._lock:
            identities = self._identities
            names = dict[str, list[str]]()
            for database, _, name in (ns.partition(".") for ns in sorted({*self._namespaces, *identities})):
                names.setdefault(database, [MARKERS]).append(name)
            catalog = (
                identities,
                self._stubs.read_uuids(STATE_DATABASE, ["stubs"]),
                [(self._stubs.read_uuids(db, names[db]), self._stubs.headers(db)) for db in names],
            )
            marker_counts = Counter({db: self._stubs.count(f"{db}.{MARKERS}") for db in names})
            growth = self._stubs.count(STUBS) - self._stub_count
            is_same = (catalog, marker_counts) == (self._catalog, self._marker_counts)

            # Every trim adds stubs, so growth matters only while a collection is refused: a restore may be bringing its
            # stubs back.
            if not is_same or growth < 0 or (growth and self.mismatches):
                mismatches = find_mismatches(self._stubs, identities)

                # The keeper must know the restored stubs before their collection is served again.
                self._on_change()
                self.mismatches = mismatches
                self._catalog = catalog
                self._marker_counts = marker_counts
            self._stub_count += growth

    def require_intact(self, namespace: str) -> None:
        """Raise PermanentError if a collection no longer matches the records of its archived documents."""
        self.check()
        if cause := self.mismatches.get(namespace):
            raise mismatch_error("serve", namespace, cause)

    def admit(self, command: Document, catalog: StubCatalog, is_allowed: Callable[[str], bool]) -> None:
        """Raise PermanentError if a command could touch a collection whose records of archived documents are invalid.

        Any document may be missing from such a collection.
        """
        if mismatches := self.mismatches:
            # Nothing is known about the missing documents, so assume the worst: they match any filter, and conflict
            # with any write through a unique index.
            indexes = {namespace: [{"name": "", "key": {}, "unique": True}] for namespace in mismatches}
            unknown = replace(catalog, summaries=dict.fromkeys(mismatches, ANY_DOCUMENT), indexes=indexes)
            for namespace in filter(is_allowed, reach_of(command, unknown)):
                raise mismatch_error("serve", namespace, mismatches[namespace])

    def prepare_change(self, namespace: str) -> None:
        """Check that a collection matches its records of archived documents, before moving documents out or back.

        If a consistent restore changed the collection UUIDs, record the new UUIDs.
        """
        with self._lock:
            self._namespaces.add(namespace)
            self.require_intact(namespace)
            if not self._stubs.is_bound(namespace):
                self._bind(namespace)

    def mark(self, namespace: str, stub: Stub, manifest: Manifest) -> None:
        """Record a group of archived documents in the application's own database, so that dumps include the record."""
        with self._lock:
            added_count = self._stubs.put_markers(namespace, [marker_of(stub["_id"], manifest)])

            # Adjust the expected count, so that `check` does not take this write for an outside change.
            self._marker_counts[namespace.partition(".")[0]] += added_count

    def unmark(self, namespace: str, stubs: Sequence[Stub], *, is_dumping: bool = False) -> None:
        """Remove the application database's records (markers) of archived documents that are now back in MongoDB.

        A running dump may have read the collection before they came back, so during a dump the markers are only
        flagged.
        """
        with self._lock:
            if is_dumping:
                self._kept_for_dump.add(namespace)
                self._stubs.set_recalled(namespace, id_filter(stubs), is_recalled=True)
            else:
                self._remove_markers(namespace, id_filter(stubs))

    def remove_dump_markers(self, is_dumping: Callable[[], bool]) -> None:
        """Once a dump has ended, remove the obsolete records of archived documents that were kept for it."""
        with self._lock:
            if self._kept_for_dump and not is_dumping():
                for namespace in filter(self._stubs.is_bound, self._kept_for_dump):
                    self._remove_markers(namespace, {"recalled": True})
                self._kept_for_dump.clear()

    def _remove_markers(self, namespace: str, only: Document) -> None:
        self._marker_counts[namespace.partition(".")[0]] -= self._stubs.remove_markers(namespace, only)

    def _bind(self, namespace: str) -> None:
        # The stubs' collection may have been dropped while it was empty.
        self._state.install()
        evidence = self._stubs.evidence(namespace)
        counts = {marker["_id"]: marker["count"] for marker in evidence.markers if not marker.get("recalled")}
        if unmarked := [stub for stub in evidence.trimmed if counts.get(stub["_id"]) != stub["count"]]:
            stubs = self._stubs.find(namespace, id_filter(unmarked) | ABSENT, "manifest", "refs")
            self._stubs.put_markers(namespace, (marker_of(stub["_id"], manifest_of(stub)) for stub in stubs))
        if evidence.bound != evidence.uuids:
            self._stubs.bind(namespace)
        self._state.update_stubs({"ns": namespace, **ABSENT}, origin=self._state.origin(namespace))

    def _poll_ledger(self, open_record: Callable[[], StubRecord]) -> None:
        """Keep reading from Tiering's metadata database which collections have archived documents, until closed.

        The first successful read also adds any groups of archived documents that the metadata database lacks. Errors
        are ignored, because only bringing documents back depends on that database, and that step reports an outage
        itself.
        """
        unrecorded = set(self._namespaces)
        while True:
            with suppress(errors.TieringError):
                self._identities = open_record().identities()
                require_matching(self._stubs, open_record(), "record", unrecorded - self.mismatches.keys())
                unrecorded = set()
            self._has_polled.set()
            if self._closed.wait(LEDGER_POLL_SECONDS):
                return
