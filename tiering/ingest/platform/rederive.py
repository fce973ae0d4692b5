"""Correct what earlier releases adopted wrongly: copy again, and delete the rows that a copy cannot replace.

A row is deleted only if a document of the platform explains it: it has that document's former key and one of its
values, and no document is converted to that key now. Rows from other sources therefore stay.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

from tiering.deletion import api as deletion
from tiering.deletion.condition import DeleteCondition
from tiering.deletion.plan import Deleted, Selected, Span
from tiering.errors import HeldError
from tiering.ingest.cache_invalidation import invalidating
from tiering.ingest.platform import documents
from tiering.ingest.platform.kept_originals import PassScope, keeping
from tiering.ingest.platform.plan import released
from tiering.ingest.platform.plan.routes import NEWS, ROUTES, STATE_ROUTES, CollectionRoute
from tiering.ingest.platform.plan.users import KEYS, POSITIONS
from tiering.ingest.platform.plan.values import Document, Unusable
from tiering.ingest.platform.reading import ConversionCounts, PlatformReader, Progress, digest_of
from tiering.ingest.platform.stores import ledger
from tiering.ingest.platform.stores.mongo import PlatformServer, id_key
from tiering.ingest.platform.sync import READ_ONLY, ComparisonResult, sync
from tiering.lifecycle.planning.survey import dataset_named
from tiering.model import Dataset, Form
from tiering.query.api import query
from tiering.query.engine import literal, quoted
from tiering.stores.opening import Stores
from tiering.stores.postgres.copy.text import encode_rows

FORMER: Mapping[str, tuple[Callable[[Document, released.Row | None], released.Row], str]] = {
    "index_bars": (released.bar, "close"),
    "financial_statements": (released.statement, "revenue"),
    POSITIONS: (released.position, "opened_at"),
}
"""Table whose keys have changed → a document's former row, and the column whose value shows that a row is that one."""

SYMBOLS_AT_ONCE = 50
REASON = "adopted wrongly by an earlier release"

Suspects = set[tuple[Any, ...]]
"""The values of rows' key columns, followed by that of the column in `FORMER`."""


def rederive(
    stores: Stores, platform: PlatformServer, now: datetime, actor: str, progress: Progress, *, is_dry: bool = False
) -> tuple[list[ComparisonResult], list[Deleted]]:
    """Convert every document again, and correct the datasets in all tiers. It can be killed and run again.

    Raises:
        PermanentError: the switchover is done.
        HeldError: a wrong row is under a legal hold. The right rows have been written.
    """
    scope, deleted = PassScope(is_dry=is_dry, has_all_deleted=True), []
    with ledger.writing(stores), keeping(stores, platform, progress, scope) as (reader, _):
        compared, _counts = sync(stores, reader, progress, READ_ONLY if is_dry else documents.NOT_SAME)
        for route in (*ROUTES, *STATE_ROUTES):
            dataset = dataset_named(stores, route.dataset)
            if dataset.name == POSITIONS:
                deleted.append(_delete_positions(stores, _suspects(reader, route, KEYS[POSITIONS], progress), is_dry))
                continue
            if dataset.form is Form.DOCUMENTS and (ids := _left_out(stores, dataset, reader, route, progress)):
                find = partial(_find_documents, DeleteCondition(stores, dataset, "true", now), ids)
            elif dataset.name in FORMER and (rows := _suspects(reader, route, dataset.key, progress)):
                find = partial(_find_rows, stores, dataset, rows)
            else:
                continue
            selection = deletion.select(stores, dataset, find)
            deleted.append(selection.summary() if is_dry else deletion.delete(stores, selection, now, actor, REASON))
    return compared, [one for one in deleted if one.row_count]


def _suspects(reader: PlatformReader, route: CollectionRoute, key: Sequence[str], progress: Progress) -> Suspects:
    """Return the former rows whose keys no document is converted to now."""
    (former, witness), found = FORMER[route.dataset], dict[tuple[Any, ...], list[Any]]()

    def note(document: Document, converted: released.Row | None) -> None:
        with suppress(Unusable):
            row = former(document, converted)
            if converted is None or any(row[name] != converted[name] for name in key):
                found.setdefault(tuple(row[name] for name in key), []).append(row[witness])

    read = partial(reader.read, route, ConversionCounts(route.collection, route.dataset), progress)
    for document, adopted in read(lambda document, _: note(document, None)):
        note(document, adopted.values)
    for _, adopted in read() if found else ():
        found.pop(tuple(adopted.values[name] for name in key), None)
    return {(*values, one) for values, witnesses in found.items() for one in witnesses}


def _find_rows(stores: Stores, dataset: Dataset, suspects: Suspects, _span: Span | None) -> Selected:
    listed = ", ".join(map(quoted, (*dataset.key, FORMER[dataset.name][1])))
    symbols = sorted({row[dataset.key.index("symbol")] for row in suspects})
    for first in range(0, len(symbols), SYMBOLS_AT_ONCE):
        among = ", ".join(map(literal, symbols[first : first + SYMBOLS_AT_ONCE]))
        for batch in query(stores, f"SELECT {listed} FROM {dataset.name} WHERE symbol IN ({among})").to_batches(10_000):
            for row in (row for row in batch.to_pylist() if tuple(row.values()) in suspects):
                line = encode_rows([[str(row[name]) for name in dataset.key]], ["text"] * len(dataset.key))
                yield line.removesuffix(b"\n"), row[dataset.time_column]


def _left_out(
    stores: Stores, dataset: Dataset, reader: PlatformReader, route: CollectionRoute, progress: Progress
) -> set[bytes]:
    """Return the `_id`s of the documents that are now set aside, or are duplicates of another article."""
    first = reader.first_articles(documents.read_digests(stores, dataset), None) if route.collection == NEWS else {}
    found, count = set[bytes](), ConversionCounts(route.collection, route.dataset)
    for document, adopted in reader.read(route, count, progress, lambda aside, _: found.add(id_key(aside))):
        if first and first.get(digest_of(adopted.values), document["_id"]) != document["_id"]:
            found.add(id_key(document))
    return found


def _find_documents(every: DeleteCondition, ids: set[bytes], span: Span | None) -> Selected:
    return ((key, at) for key, at in every.find(span) if key in ids)


def _delete_positions(stores: Stores, suspects: Suspects, is_dry: bool) -> Deleted:
    count = ledger.wrong_positions(stores, suspects, removes=False)
    if count and not is_dry:
        if stores.ledger.holds(POSITIONS):
            raise HeldError("delete from", POSITIONS, "it is under legal hold", "Lift it: `tiering hold lift`.")
        with invalidating(stores, dataset_named(stores, POSITIONS)) as changed:
            changed.add_unknown()
            count = ledger.wrong_positions(stores, suspects, removes=True)
    return Deleted(POSITIONS, count, ())
