"""Look up, in all tiers, the saved copies of documents that the gateway has moved out of MongoDB."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property

from tiering.lifecycle.compliance import read_registry
from tiering.lifecycle.plan import ErasureRegistry
from tiering.lifecycle.planning import require_dataset
from tiering.model.subjects import TypedId
from tiering.policy.spans import EPOCH
from tiering.policy.trading_names import ORIGINALS
from tiering.query import BoundFilter
from tiering.stores.opening import Stores
from tiering.stores.postgres.partitions import relation_exists
from tiering.tradingagents.original_rows import VALUES_LISTED_MAX, VERSION, select_rows
from tiering.tradingagents.plan.originals import (
    DELETED,
    ERASED_DOCUMENTS,
    WITHHELD,
    Original,
    VersionReference,
    digest_of,
)
from tiering.tradingagents.stubs.plan.manifest import (
    MASK,
    MICROSECOND,
    Manifest,
    StubMember,
    digest_versions,
    mask_id,
    mask_key,
)

MEMBERS_AT_ONCE = 20_000


@dataclass(slots=True)
class ResolvedStub:
    """The result of looking up a group of archived documents: which saved copies were found, and which are missing.

    Documents of erased people are omitted.
    """

    manifest: Manifest
    found: list[Original] = field(default_factory=list)
    missing: list[StubMember] = field(default_factory=list)

    def refs(self) -> list[VersionReference]:
        """List references to all documents of the group. A document whose saved copy is missing has an empty hash."""
        lost_refs = [VersionReference(lost.key, lost.at, lost.id, "", 0, lost.subject) for lost in self.missing]
        return [original.ref for original in self.found] + lost_refs


class StubResolver:
    """Looks up the saved copies of one collection's archived documents.

    The documents' contents are read only if `has_documents` is set.
    """

    def __init__(self, stores: Stores, namespace: str, now: datetime, *, has_documents: bool = False) -> None:
        self._stores = stores
        self._now = now
        self._has_documents = has_documents
        self._in_namespace = BoundFilter("namespace", "=", (namespace,))

    def resolve(self, manifests: Iterable[Manifest]) -> Iterator[ResolvedStub]:
        """Look up the saved copies for each list of archived documents, and yield the results in the same order.

        The lists are queried in batches. The errors are the same as for `query`.
        """
        part = list[Manifest]()
        count = 0
        for manifest in manifests:
            part.append(manifest)
            count += len(manifest.members)
            if count >= MEMBERS_AT_ONCE:
                yield from self._resolve_part(part)
                part = []
                count = 0
        if part:
            yield from self._resolve_part(part)

    def _resolve_part(self, part: Sequence[Manifest]) -> Iterator[ResolvedStub]:
        named, latest = self._match_rows([member for manifest in part for member in manifest.members])
        for manifest in part:
            result = ResolvedStub(manifest)
            # A member names its row by the time of saving. After a restore of PostgreSQL, the same version may have
            # been saved again at a later time, so a later row is accepted if the manifest's digest confirms it.
            candidates = [row for member in manifest.members if (row := named.get(member) or latest.get(member))]
            if digest_versions(row.ref for row in candidates) == manifest.digest:
                result.found = candidates
            elif absent_members := [member for member in manifest.members if member not in named]:
                # The digest covers all members together, so it cannot confirm any later row now.
                result.found = [named[member] for member in manifest.members if member in named]
                result.missing = [member for member in absent_members if not self._was_erased(member)]
            else:
                # Every member has a row, yet the digest differs. Any of the rows could be the wrong one.
                result.missing = list(manifest.members)

            # A restore can bring back an erased person's rows, and a recall must not return them to the server.
            result.found = [row for row in result.found if not self._is_erased(row.ref)]
            yield result

    def _match_rows(self, members: Sequence[StubMember]) -> tuple[dict[StubMember, Original], ...]:
        """Find the saved copies of archived documents, and return two mappings from document to copy.

        The first has the exact matches. The second has the newest copy that was saved later than expected.
        """
        by_place = defaultdict[tuple[str, datetime], list[StubMember]](list)
        for member in members:
            by_place[member.id, member.at].append(member)

        named = {}
        latest = {}
        latest_saved = dict[StubMember, int]()
        has_masked_ids = any(member.id.startswith(MASK) for member in members)
        for row, saved in self._read_rows(members):
            ref = row.ref
            # One manifest may name a document by its `_id`, and another by its mask.
            masked_members = by_place.get((mask_id(ref.id), ref.at), []) if has_masked_ids else []
            for member in by_place.get((ref.id, ref.at), []) + masked_members:
                # A member whose time of saving is unknown has the version's hash instead.
                if saved == member.saved or ref.version == member.version:
                    named[member] = row
                elif saved > latest_saved.get(member, member.saved):
                    latest[member] = row
                    latest_saved[member] = saved
        return named, latest

    def _read_rows(self, members: Sequence[StubMember]) -> Iterator[tuple[Original, int]]:
        """Yield (saved copy, save time) for each intact copy that could belong to one of these archived documents."""
        dataset = require_dataset(self._stores, ORIGINALS)
        with self._stores.hot.transaction("inspect", ORIGINALS, read_only=True) as connection:
            if not relation_exists(connection, dataset.hot_table):
                return

        # The ledger's manifests have hashes (masks) in place of series and of some `_id`s. A masked series is
        # expanded to every stored series with that hash. A masked `_id` cannot be used in a filter.
        keys = set[str]()
        for key in {member.key for member in members}:
            if key.startswith(MASK):
                keys.update(self._keys_by_mask[key])
            else:
                keys.add(key)
        ids = [member.id for member in members]
        if any(identity.startswith(MASK) for identity in ids):
            ids = []

        times = [member.at for member in members]
        bounds = [self._in_namespace, BoundFilter("ts", ">=", (min(times),)), BoundFilter("ts", "<=", (max(times),))]
        for column, values in (("series", keys), ("id", ids)):
            if 0 < len(values) <= VALUES_LISTED_MAX:
                bounds.append(BoundFilter(column, "=", tuple(values)))

        select_list = "document" if self._has_documents else "NULL"
        select_list += f", epoch_us(saved_at), series, epoch_us(ts), id, {VERSION}, size, subject"
        rows = select_rows(self._stores, dataset, select_list, bounds, self._now, ("id", ids))
        for document, saved, key, at, *rest in rows:
            row = Original(VersionReference(key, EPOCH + at * MICROSECOND, *rest), document or b"")
            is_intact = not self._has_documents or digest_of(row.document) == row.ref.version
            if is_intact and row.ref.version not in (DELETED, WITHHELD):
                yield row, saved

    def _was_erased(self, member: StubMember) -> bool:
        """Return whether an archived document's copy is missing because its user was erased.

        The erasure may have found the document by its contents, and not by its user ID.
        """
        return self._is_erased(member) or bool(self._registry.recognize(TypedId(ERASED_DOCUMENTS, member.id)))

    def _is_erased(self, member: StubMember | VersionReference) -> bool:
        """Return whether an archived document belongs, or may belong, to a person who has been erased."""
        # A masked member does not say which person it belongs to, so any erasure may explain its absence.
        if member.subject == MASK:
            return bool(self._registry.requests)
        return member.subject is not None and self._registry.covers(member.subject, member.at)

    @cached_property
    def _registry(self) -> ErasureRegistry:
        return read_registry(self._stores)

    @cached_property
    def _keys_by_mask(self) -> defaultdict[str, list[str]]:
        dataset = require_dataset(self._stores, ORIGINALS)
        keys = defaultdict[str, list[str]](list)
        for (key,) in select_rows(self._stores, dataset, "DISTINCT series", [self._in_namespace], self._now, ("", ())):
            keys[mask_key(key)].append(key)
        return keys
