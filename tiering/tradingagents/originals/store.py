"""Save byte-exact versions of MongoDB documents in the dataset `originals`, and read them from any tier.

For a document that has a timestamp, a saved version is never overwritten, and a deletion is recorded as an additional
row. A reference to a version therefore stays valid, even if the document changes or MongoDB is restored to an earlier
time. retention.py deletes the outdated versions that nothing refers to.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import cache
from itertools import product
from typing import Any

from tiering import errors
from tiering.context.schemas import SHIPPED
from tiering.lifecycle import install_dataset, install_tables
from tiering.lifecycle.compliance import read_registry
from tiering.lifecycle.integrity import require_reconciled
from tiering.lifecycle.plan import ErasureRegistry
from tiering.model import Policies
from tiering.model.subjects import TypedId
from tiering.model.text import plural
from tiering.policy.trading_names import ORIGINALS, is_originals
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.confidential import ConfidentialObjects
from tiering.tradingagents.originals.plan import (
    CollectionLayout,
    Original,
    VersionReference,
    batch_by_size,
    created_at,
    has_secret,
    locate_document,
    people_of,
    size_of,
)
from tiering.tradingagents.originals.stores import ledger
from tiering.tradingagents.originals.stores.documents import identity_of, try_decode
from tiering.tradingagents.plan.originals import ERASED_DOCUMENTS

HOW_TO_ADD = f"Copy the dataset `{ORIGINALS}` from {SHIPPED.parent / 'policies.yaml'} into the policy file."


UNIQUE_ID_LENGTH_MIN = 16


def has_originals(policies: Policies) -> bool:
    """Return whether the policy defines the `originals` dataset."""
    return any(is_originals(dataset.name, dataset.key) for dataset in policies.datasets)


def is_erased(
    registry: ErasureRegistry, layout: CollectionLayout, ref: VersionReference, values: Mapping[str, Any]
) -> bool:
    """Return whether a document belongs to a person who has been erased. `values` is the decoded document."""
    names = people_of(layout, values) | ({ref.subject} if ref.subject else set())
    # An erasure records the `_id`s of the documents that have only a login name. A short `_id` may be used again.
    has_unknown_owner = ref.subject and ref.subject not in layout.aliases and len(ref.id) >= UNIQUE_ID_LENGTH_MIN
    if has_unknown_owner and registry.recognize(TypedId(ERASED_DOCUMENTS, ref.id)):
        return True
    # Both times count: a local time that is stored as UTC can be hours later than an erasure that followed it.
    times = {ref.at, created_at(values) or ref.at}
    return any(registry.covers(name, at) for name, at in product(names, times))


class Originals:
    """Saves and retrieves originals, the byte-exact copies of MongoDB documents. Thread-safe.

    Reads raise the same errors as `query`. For writes, the caller must hold `Lock.ADOPT`.

    Raises:
        BadArgument: the policy lacks the dataset.
    """

    def __init__(self, stores: Stores) -> None:
        dataset = stores.policies.dataset(ORIGINALS)
        if dataset is None or not has_originals(stores.policies):
            raise errors.BadArgument(
                "use originals with",
                stores.policies.file,
                f"the policy file lacks the dataset `{ORIGINALS}`, which stores the documents of TradingAgents-CN",
                HOW_TO_ADD,
            )
        self.stores = stores
        self.dataset = dataset
        self.confidential = ConfidentialObjects(stores)

    def install(self) -> None:
        """Create the tables that hold the saved copies of MongoDB documents, unless they exist."""
        install_tables(self.stores)
        install_dataset(self.stores, self.dataset)

    def is_installed(self) -> bool:
        """Return whether the PostgreSQL table for the saved copies of MongoDB documents exists."""
        with self.stores.hot.transaction("inspect", ORIGINALS, read_only=True) as connection:
            return partitions.relation_exists(connection, self.dataset.hot_table)

    def keep(
        self, namespace: str, layout: CollectionLayout, documents: Iterable[bytes], now: datetime
    ) -> list[Original]:
        """Save any documents that are not saved yet, and return those whose copies were read back intact, in order.

        Only the returned documents may be deleted from MongoDB. Confidential documents and those of erased people are
        never returned.

        Raises:
            NotReconciled: A database or bucket was restored and has not been checked, so the copies might not last.
        """
        assert layout.time, "current state is overwritten, so a reference to it would not last"
        require_reconciled(self.stores, "keep originals")

        # From now on, `follow` refuses a login that cannot read the stubs: it would take trimmed documents for deleted.
        ledger.note_trimming(self.stores)
        registry = read_registry(self.stores)
        verified = list[Original]()
        for part in batch_by_size(documents, len):
            ordinary, _ = self.classify(layout, part, registry)
            refs = [row.ref for row in ordinary]
            read_back = {row.document: row for row in self.find(namespace, refs, now)}
            if new_rows := [row for row in dict.fromkeys(ordinary) if row.document not in read_back]:
                table.write(self.stores, self.dataset, namespace, new_rows, keeps_older=True)
                new_refs = [row.ref for row in new_rows]
                read_back |= {row.document: row for row in self.find(namespace, new_refs, now)}
            verified += [read_back[row.document] for row in ordinary if row.document in read_back]
        return verified

    def fetch(self, namespace: str, refs: Iterable[VersionReference], now: datetime) -> Iterator[Original]:
        """Yield the given saved document versions, except those of erased people, in any order and in limited memory.

        Raises:
            VerificationError: A version is missing from every tier. This is raised after the others have been yielded.
        """
        registry = cache(lambda: read_registry(self.stores))
        lost_count = 0
        live_refs = (ref for ref in refs if ref.subject is None or not registry().covers(ref.subject, ref.at))
        for part in batch_by_size(live_refs, size_of):
            originals = self.find(namespace, part, now)
            lost_count += len(set(part)) - len(originals)
            yield from originals
        if lost_count:
            hint = (
                "Restore PostgreSQL to a later time. If `tiering delete` removed the documents, run `tiering "
                "undo --delete NUMBER`."
            )
            raise errors.VerificationError(
                "read", namespace, f"Tiering cannot find {plural(lost_count, 'saved document')} in any tier", hint
            )

    def find(self, namespace: str, part: Sequence[VersionReference], now: datetime) -> list[Original]:
        """Read the referenced document versions, sorted by `_id`, omitting those that are missing or damaged."""
        originals = list(self.confidential.read(part))
        if table_refs := [ref for ref in part if not ref.vault]:
            originals += table.read_documents(self.stores, self.dataset, namespace, table_refs, now)
        return sorted(originals, key=lambda original: original.ref.id)

    def classify(
        self, layout: CollectionLayout, documents: Iterable[bytes], registry: ErasureRegistry
    ) -> tuple[list[Original], list[Original]]:
        """Prepare documents for saving, and return two lists: the ordinary documents and those that need encryption.

        Documents of erased people are omitted.
        """
        ordinary = []
        confidential = []
        for document in documents:
            values = try_decode(document)
            ref = locate_document(layout, identity_of(document), values or {}, document)
            if registry.requests and is_erased(registry, layout, ref, values or {}):
                continue

            # A document that cannot be decoded cannot be checked for secrets, so it counts as confidential.
            if values is None or layout.is_confidential or has_secret(values):
                confidential.append(Original(ref._replace(version=self.confidential.version_of(document)), document))
            else:
                ordinary.append(Original(ref, document))
        return ordinary, confidential
