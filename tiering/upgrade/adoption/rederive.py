"""Correct the rows that earlier Tiering releases converted wrongly from TradingAgents-CN's documents.

This implements `tiering adopt rederive`. The documents are converted and copied again, which overwrites most wrong
rows. Rows that were stored under a wrong key are not overwritten, and are deleted instead. To protect rows from other
sources, a row is deleted only if both of these conditions hold:

- The row has the key that an earlier release derived from a source document, and shares a value with that document.
- No document is converted to that key by the current release.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

from tiering.corrections import DocumentCondition
from tiering.corrections import api as corrections
from tiering.corrections.plan import Deleted, SelectedKeys, Span
from tiering.errors import HeldError
from tiering.ingest import NOT_SAME, read_digests
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.planning import require_dataset
from tiering.model import EXACT_COLUMN, Dataset, Form
from tiering.model.hints import LIFT_HOLD_HINT
from tiering.query import quote_identifier, quote_literal
from tiering.query.api import query
from tiering.stores.opening import Stores
from tiering.stores.postgres.copy_text import encode_rows
from tiering.tradingagents.adoption.databases import discover_databases
from tiering.tradingagents.adoption.kept_originals import PassScope, open_mirror_pass
from tiering.tradingagents.adoption.plan.routes import FUND_BARS, NEWS, ROUTES, STATE_ROUTES, CollectionRoute
from tiering.tradingagents.adoption.plan.users import KEYS, POSITIONS
from tiering.tradingagents.adoption.plan.values import Document, Unusable
from tiering.tradingagents.adoption.reading import ConversionCounts, PlatformReader, Progress, article_digest
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.mongo import PlatformServer, id_key
from tiering.tradingagents.adoption.sync import READ_ONLY, ComparisonResult, sync
from tiering.upgrade.adoption import released_keys

FORMER: Mapping[str, tuple[Callable[[Document, released_keys.Row | None], released_keys.Row], str]] = {
    "index_bars": (released_keys.former_bar, "close"),
    "financial_statements": (released_keys.former_statement, "revenue"),
    POSITIONS: (released_keys.former_position, "opened_at"),
}
"""How to recognise wrongly keyed rows, for each table whose keys have changed.

Each entry is a function that computes a document's former row, and a column whose value confirms the match.
"""

SYMBOLS_AT_ONCE = 50
REASON = "adopted wrongly by an earlier release"

Suspects = set[tuple[Any, ...]]
"""Rows that an earlier release may have stored under a wrong key.

Each tuple holds the key values, followed by the value of the confirming column that `FORMER` names.
"""


def rederive_rows(
    stores: Stores, platform: PlatformServer, now: datetime, actor: str, progress: Progress, *, is_dry: bool = False
) -> tuple[list[ComparisonResult], list[Deleted]]:
    """Convert all TradingAgents-CN documents again, and fix the rows that an earlier release converted wrongly.

    Rows are fixed in all tiers. The function can be killed and run again.

    Raises:
        PermanentError: The switchover to Tiering is already done.
        HeldError: A wrong row is under a legal hold, so it cannot be deleted. The correct rows have been written.
    """
    scope = PassScope(is_dry=is_dry, has_all_deleted=True)
    deleted = []
    discover_databases(stores, platform)
    with ledger.lock_for_writing(stores), open_mirror_pass(stores, platform, progress, scope) as (reader, _):
        comparisons, _counts = sync(stores, reader, progress, READ_ONLY if is_dry else NOT_SAME)
        for route in (*ROUTES, *STATE_ROUTES):
            dataset = require_dataset(stores, route.dataset)
            if dataset.name == POSITIONS:
                deleted.append(
                    _delete_positions(stores, _find_suspect_rows(reader, route, KEYS[POSITIONS], progress), is_dry)
                )
                continue
            # No earlier release has converted the bars of funds.
            if dataset.form is Form.DOCUMENTS and (ids := _excluded_ids(stores, dataset, reader, route, progress)):
                find = partial(_find_documents, DocumentCondition(stores, dataset, "true", now), ids)
            elif (
                dataset.name in FORMER
                and route.collection != FUND_BARS
                and (rows := _find_suspect_rows(reader, route, dataset.key, progress))
            ):
                find = partial(_find_rows, stores, dataset, rows)
            else:
                continue
            selection = corrections.select_rows(stores, dataset, find)
            deleted.append(selection.summary() if is_dry else corrections.delete(stores, selection, now, actor, REASON))
    return comparisons, [result for result in deleted if result.row_count]


def _find_suspect_rows(
    reader: PlatformReader, route: CollectionRoute, key: Sequence[str], progress: Progress
) -> Suspects:
    """Return the rows that earlier releases would have stored under a key that today's conversion never produces."""
    (former_row, witness) = FORMER[route.dataset]
    by_key = dict[tuple[Any, ...], list[Any]]()

    def add_suspect(document: Document, converted: released_keys.Row | None) -> None:
        with suppress(Unusable):
            row = former_row(document, converted)
            if converted is None or any(row[name] != converted[name] for name in key):
                by_key.setdefault(tuple(row[name] for name in key), []).append(row[witness])

    read = partial(reader.read, route, ConversionCounts(route.collection, route.dataset), progress)
    for document, adopted in read(lambda document, _: add_suspect(document, None)):
        add_suspect(document, adopted.values)
    for _, adopted in read() if by_key else ():
        by_key.pop(tuple(adopted.values[name] for name in key), None)
    return {(*values, value) for values, witnesses in by_key.items() for value in witnesses}


def _find_rows(stores: Stores, dataset: Dataset, suspects: Suspects, _span: Span | None) -> SelectedKeys:
    names = ", ".join(map(quote_identifier, (*dataset.key, FORMER[dataset.name][1])))
    symbols = sorted({row[dataset.key.index("symbol")] for row in suspects})
    for first in range(0, len(symbols), SYMBOLS_AT_ONCE):
        in_list = ", ".join(map(quote_literal, symbols[first : first + SYMBOLS_AT_ONCE]))
        # With `_exact`, a NaN is read as NULL instead of failing the query.
        rows = query(stores, f"SELECT {names}, {EXACT_COLUMN} FROM {dataset.name} WHERE symbol IN ({in_list})")
        for batch in rows.drop_columns(EXACT_COLUMN).to_batches(10_000):
            for row in (row for row in batch.to_pylist() if tuple(row.values()) in suspects):
                line = encode_rows([[str(row[name]) for name in dataset.key]], ["text"] * len(dataset.key))
                yield line.removesuffix(b"\n"), row[dataset.time_column]


def _excluded_ids(
    stores: Stores, dataset: Dataset, reader: PlatformReader, route: CollectionRoute, progress: Progress
) -> set[bytes]:
    """Return the `_id`s of the documents that today's conversion rejects, or skips as duplicate articles."""
    first_ids = reader.first_articles(read_digests(stores, dataset), None) if route.collection == NEWS else {}
    ids = set[bytes]()
    count = ConversionCounts(route.collection, route.dataset)
    for document, adopted in reader.read(route, count, progress, lambda aside, _: ids.add(id_key(aside))):
        if first_ids and first_ids.get(article_digest(adopted.values), document["_id"]) != document["_id"]:
            ids.add(id_key(document))
    return ids


def _find_documents(condition: DocumentCondition, ids: set[bytes], span: Span | None) -> SelectedKeys:
    return ((key, at) for key, at in condition.find_keys(span) if key in ids)


def _delete_positions(stores: Stores, suspects: Suspects, is_dry: bool) -> Deleted:
    count = ledger.wrong_positions(stores, suspects, removes=False)
    if count and not is_dry:
        with begin_operation(stores, Operation.DELETE, "adopt", [require_dataset(stores, POSITIONS)]):
            if stores.ledger.holds(POSITIONS):
                raise HeldError("delete from", POSITIONS, "the dataset is under legal hold", LIFT_HOLD_HINT)
            count = ledger.wrong_positions(stores, suspects, removes=True)
    return Deleted(POSITIONS, count, ())
