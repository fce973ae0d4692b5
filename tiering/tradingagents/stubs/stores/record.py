"""Read and write the metadata database's copy of the gateway's records of documents moved out of MongoDB."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from tiering.stores.ledger.stubs import StubTables
from tiering.tradingagents.stubs.plan.comparison import RecordedIdentity
from tiering.tradingagents.stubs.plan.manifest import Manifest, pack_manifest, unpack_manifest


class StubRecord(StubTables):
    """The metadata database's record of which documents the gateway has moved out of MongoDB.

    The record is empty if Tiering's metadata tables are not installed.
    """

    def identities(self) -> dict[str, RecordedIdentity]:
        """Map each collection with archived documents to the collection UUIDs that were recorded for it."""
        rows = self.identity_rows()
        return {namespace: RecordedIdentity(stubs, complete) for namespace, stubs, complete in rows if stubs}

    def add(self, namespace: str, manifests: Iterable[tuple[Manifest, datetime]]) -> None:
        """Record groups of archived documents, given as (document list, creation time) pairs, without personal data."""
        # The record outlives erasures, so it must contain no text that could name a person.
        rows = {manifest.name: (at, pack_manifest(manifest.masked())) for manifest, at in manifests}
        self.add_packed(namespace, rows)

    def manifests(self, namespace: str, names: Sequence[str]) -> Iterator[Manifest]:
        """Yield the named lists of archived documents, in the order of `names`. Personal data in them is hashed."""
        for packed in self.packed_manifests(namespace, names):
            yield unpack_manifest(packed)
