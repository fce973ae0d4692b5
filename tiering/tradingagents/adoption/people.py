"""Search the contents of the saved TradingAgents-CN documents for a person whose data must be erased.

An erasure normally deletes the rows of the dataset `originals` whose column `subject` holds the person's ID. That
misses documents that name several users, and documents copied before their user was known. This module finds such
documents, including encrypted documents, so that the erasure can delete them by `_id`.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

from tiering import errors
from tiering.lifecycle import Operation, begin_operation
from tiering.model.text import plural
from tiering.policy.spans import EPOCH
from tiering.query import BoundFilter
from tiering.stores.mongo.server.connection import split_namespace
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption.layouts import read_layout_lookup
from tiering.tradingagents.adoption.plan.routes import is_volatile
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.original_rows import select_rows
from tiering.tradingagents.originals import table
from tiering.tradingagents.originals.mirror import CATALOG
from tiering.tradingagents.originals.plan import find_people, people_of
from tiering.tradingagents.originals.store import Originals, has_originals
from tiering.tradingagents.originals.stores.documents import OBJECT_ID_PATTERN, identity_of, try_decode
from tiering.tradingagents.stubs.plan.manifest import MICROSECOND

log = logging.getLogger(__name__)

FindNames = Callable[[bytes], Collection[str]]
"""A function that takes bytes and returns which of the searched-for user IDs occur in them."""

_ALL_ROWS = (BoundFilter("ts", ">=", (EPOCH,)),)


class _Row(NamedTuple):
    namespace: str
    id: str
    subject: str | None
    at: datetime


class _StoredDocuments:
    """Reads the saved TradingAgents-CN documents that may contain personal data.

    Market data is skipped, because the erasure's search of raw bytes covers it.

    Attributes:
        problem: A description of what could not be read, or an empty string.
    """

    def __init__(self, stores: Stores) -> None:
        self.store = Originals(stores)
        self.layout_of = read_layout_lookup(stores)
        self.now = datetime.now(UTC)
        self.problem = ""

    def select(self, select_list: str, bounds: Collection[BoundFilter] = _ALL_ROWS, **options: Any) -> Iterator[Any]:
        """Run a SELECT over the saved TradingAgents-CN documents (the dataset `originals`) in all tiers."""
        return select_rows(self.store.stores, self.store.dataset, select_list, list(bounds), self.now, **options)

    def list_personal_namespaces(self) -> list[str]:
        """List the collections whose documents can name a person."""
        namespaces = {namespace for (namespace,) in self.select("DISTINCT namespace")} - {CATALOG}
        return sorted(namespace for namespace in namespaces if self.layout_of(namespace).subjects)

    def read_rows(self, **options: Any) -> Iterator[tuple[_Row, bytes]]:
        """Yield (row, BSON document) for each saved version of a document that may contain personal data.

        If reading fails, the error is described in `problem` and is not raised.
        """
        try:
            if namespaces := self.list_personal_namespaces():
                bounds = [BoundFilter("namespace", "=", tuple(namespaces))]
                for document, *fields in self.select(f"document, {_ROW}", bounds, **options):
                    if document:
                        yield _to_row(fields), document
            for _, rows, documents in self.read_objects(**options):
                for document in documents:
                    yield from ((row, document) for row in rows.get(identity_of(document), ()))
        except errors.TieringError as exc:
            # A server's message can quote a value, and the certificate must not.
            log.warning("The copied documents of TradingAgents-CN cannot be searched: %s", exc.cause)
            self.problem = f"reading the copied documents fails with {type(exc).__name__}"

    def read_objects(self, **options: Any) -> Iterator[tuple[str, dict[str, list[_Row]], list[bytes]]]:
        """Yield (file name, rows by `_id`, documents) for each file of encrypted documents that is still in use."""
        by_object = defaultdict[str, dict[str, list[_Row]]](dict)
        for name, *fields in self.select(f"vault, {_ROW}", [BoundFilter("vault", ">", ("",))], **options):
            row = _to_row(fields)
            by_object[name].setdefault(row.id, []).append(row)
        unread_count = 0
        for name, rows in by_object.items():
            try:
                documents = list(self.store.confidential.read_object(name))
            except errors.PermanentError, errors.VerificationError:
                unread_count += len(rows)
                self.problem = (
                    f"{plural(unread_count, 'encrypted document')} cannot be read; check TIERING_BACKUP_KEY and the "
                    "backup location"
                )
            else:
                yield name, rows, documents


_ROW = "namespace, id, subject, epoch_us(ts)"


def _to_row(fields: list[Any]) -> _Row:
    namespace, identity, subject, at = fields
    return _Row(namespace, identity, subject, EPOCH + at * MICROSECOND)


def _open_documents(stores: Stores) -> _StoredDocuments | None:
    is_installed = has_originals(stores.policies) and Originals(stores).is_installed()
    return _StoredDocuments(stores) if is_installed else None


def list_document_ids(stores: Stores, names: Collection[str]) -> dict[str, set[str]]:
    """Map each person to the `_id`s of saved documents that belong to them, but are not labelled with their ID.

    An `_id` is left out if somebody else's document has the same `_id`. The verification of the erasure then reports
    that document. Nothing is changed.
    """
    if not (stored := _open_documents(stores)):
        return {}
    # (person, `_id`) → the collections and subjects of the rows that may be deleted with it
    own_rows = defaultdict[tuple[str, str], set[tuple[str, str | None]]](set)
    # An overwritten row shows again when the row that hides it is deleted.
    for row, document in stored.read_rows(has_hidden=True):
        layout = stored.layout_of(row.namespace)
        values = try_decode(document) or {}
        for name in people_of(layout, values).intersection(names):
            # Once the account is deleted, only its `_id` can tell that a document with a login name was erased.
            if name != row.subject or name not in people_of(replace(layout, aliases={name: name}), values):
                collection = split_namespace(row.namespace)[1]
                own_rows[name, row.id] |= {(collection, row.subject), (collection, None)}
    if not own_rows:
        return {}

    all_rows = defaultdict[str, set[tuple[str, str | None]]](set)
    among = ("id", [identity for _, identity in own_rows])
    for namespace, identity, subject in stored.select("namespace, id, subject", among=among, has_hidden=True):
        all_rows[identity].add((split_namespace(namespace)[1], subject))
    ids = defaultdict[str, set[str]](set)
    for (name, identity), allowed in own_rows.items():
        if all(subject == name for _, subject in all_rows[identity] - allowed):
            ids[name].add(identity)
    return dict(ids)


def search_documents(stores: Stores, names: Collection[str], find: FindNames) -> tuple[Counter[tuple[str, str]], str]:
    """Count the saved TradingAgents-CN documents that contain each person's ID, by (ID, collection).

    The second result describes anything that could not be read.
    """
    if not (stored := _open_documents(stores)):
        return Counter(), ""
    found = set()
    for row, document in stored.read_rows():
        found |= {(name, row.namespace, row.id) for name in _find_names(stored, row.namespace, document, names, find)}
    if not stored.problem:
        for _, namespace, _, leftovers in _find_leftovers(stored, names, find):
            found |= {(name, namespace, identity) for name, identity in leftovers}
    return Counter((name, namespace) for name, namespace, _ in found), stored.problem


def rewrite_encrypted(stores: Stores, names: Collection[str], find: FindNames, wait_seconds: float) -> None:
    """Rewrite each file of encrypted documents that still contains an erased person's document, leaving it out.

    The old file is then unused, and can expire. A failure is only logged, because `search_documents` reports what
    remains.
    """
    if not (stored := _open_documents(stores)):
        return
    try:
        if next(_find_leftovers(stored, names, find), None) is None:
            return
        # A round could overwrite one of the rows between reading and writing it.
        with begin_operation(stores, Operation.ADOPT, wait_seconds=wait_seconds):
            for old_name, _, kept_documents, _ in _find_leftovers(stored, names, find):
                new_name = stored.store.confidential.put_documents(kept_documents)
                table.replace_vault(stores, stored.store.dataset, old_name, new_name, stored.now)
    except errors.TieringError as exc:
        log.warning("Encrypted documents could not be separated from the erased ones: %s", exc.cause)


def forget_newest_ids(stores: Stores, names: Collection[str], wait_seconds: float) -> None:
    """Remove the people's IDs from the record of each database's newest `_id`, which can be that of an account.

    A failure is only logged, because the verification of the erasure reports what remains.
    """
    roles = ledger.read_roles(stores) if ledger.is_installed(stores) else None
    if roles is None or roles.without_ids(names) == roles:
        return
    try:
        with begin_operation(stores, Operation.ADOPT, wait_seconds=wait_seconds):  # a round writes this record too
            ledger.put_roles(stores, (ledger.read_roles(stores) or roles).without_ids(names))
    except errors.TieringError as exc:
        log.warning("An erased ID could not be removed from the state of `tiering adopt`: %s", exc.cause)


def list_erased_names(stores: Stores, is_erased: Callable[[str, datetime], bool]) -> tuple[set[str], str]:
    """Find erased people who still have saved documents that are not labelled with their ID.

    Return their IDs, and a description of anything that could not be read.
    """
    if not (stored := _open_documents(stores)):
        return set(), ""
    names = set()
    clauses = f"AND NOT regexp_full_match(coalesce(subject, ''), '{OBJECT_ID_PATTERN}')"
    for row, document in stored.read_rows(clauses=clauses):
        people = people_of(stored.layout_of(row.namespace), try_decode(document) or {})
        names |= {name for name in people if is_erased(name, row.at)}
    return names, stored.problem


def list_unowned(stores: Stores) -> list[str]:
    """List the collections that may hold personal data and have saved documents that belong to no known user.

    The errors are the same as for `query`.
    """
    if not (stored := _open_documents(stores)):
        return []
    rows = stored.select("DISTINCT namespace", clauses="AND subject IS NULL AND NOT deleted")
    namespaces = {namespace for (namespace,) in rows} - {CATALOG}
    names = {split_namespace(namespace)[1] for namespace in namespaces if stored.layout_of(namespace).subjects}
    return sorted(name for name in names if not is_volatile(name))


def _find_names(
    stored: _StoredDocuments, namespace: str, document: bytes, names: Collection[str], find: FindNames
) -> set[str]:
    """Return which of the user IDs in `names` occur anywhere in a BSON document, whoever the document belongs to."""
    ids = find_people(stored.layout_of(namespace), try_decode(document) or {})
    return ids.intersection(names).union(find(document))


def _find_leftovers(
    stored: _StoredDocuments, names: Collection[str], find: FindNames
) -> Iterator[tuple[str, str, list[bytes], set[tuple[str, str]]]]:
    """Find the files of encrypted documents that are still in use, but also contain an erased person's document.

    Yield the file's name, its collection, the documents that are still in use, and (user ID, `_id`) for the erased
    documents.
    """
    for object_name, rows, documents in stored.read_objects():
        namespace = next(iter(rows.values()))[0].namespace
        kept_documents = []
        leftovers = set()
        for document in documents:
            if (identity := identity_of(document)) in rows:
                kept_documents.append(document)
            else:
                leftovers |= {(name, identity) for name in _find_names(stored, namespace, document, names, find)}
        if leftovers:
            yield object_name, namespace, kept_documents, leftovers
