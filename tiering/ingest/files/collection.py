"""Load a file's rows into a MongoDB collection as documents, for `tiering load`.

Before anything is written, all rows are validated and compared with the documents in every storage tier. The load is
not a transaction. To complete an interrupted load, run it again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

from tiering import errors
from tiering.ingest import documents
from tiering.ingest.documents import NOT_SAME, DocumentMatch
from tiering.ingest.files.document_ids import IdChooser, read_file_id, with_objects
from tiering.ingest.files.plan import news
from tiering.ingest.files.plan.columns import RAW
from tiering.ingest.files.plan.documents import build_document, parse_instant, parse_value
from tiering.ingest.files.plan.names import ParseError, normalise_name
from tiering.ingest.files.plan.values import ParseProblems
from tiering.ingest.files.reading import LINE, TableReader
from tiering.ingest.files.sheet import bad_rows_error
from tiering.lifecycle import remove_resolved
from tiering.model import Dataset, TimeFormat
from tiering.model.text import plural
from tiering.policy import trading_names
from tiering.policy.spans import merge_ranges, overlaps_any
from tiering.stores.bson.encode import encode_document
from tiering.stores.bson.text import parse_extended_json
from tiering.stores.opening import Stores
from tiering.upgrade.readers.loaded_articles import choose_article

DOCUMENT_BYTES_MAX = 16 << 20
ROUNDING = timedelta(seconds=1)
_REPEATED_ID_REMEDY = (
    "Correct these lines. If the column does not identify a document, keep it in another field with --map _id=file_id"
)


def _check_documents(dataset: Dataset, readers: Sequence[TableReader], ids: IdChooser) -> documents.DocumentSpan | None:
    """Return the time span of the rows, if there are any. Raises SchemaMismatch for rows that cannot be stored."""
    first = None
    last = None
    for instant, _ in _read_documents(dataset, readers, {}, ids):
        first = min(first or instant, instant)
        last = max(last or instant, instant)
    return (first - ROUNDING, last + ROUNDING) if first and last else None


def load_documents(
    stores: Stores,
    dataset: Dataset,
    readers: Sequence[TableReader],
    on_conflict: str,
    before_writing: Callable[[], None] | None,
) -> dict[str, int]:
    """Load a file's rows as documents, and return the counts of inserted, skipped, replaced and late rows.

    `before_writing` is called just before the first write. If it is None, this is a dry run.
    """
    ids = IdChooser()
    if (span := _check_documents(dataset, readers, ids)) is None:
        return {}
    has_ids = any(reader.matched.input_for("_id") for reader in readers)  # their documents can be of any time
    existing = documents.read_digests(stores, dataset, None if has_ids else span)
    ids.add_stored(existing if has_ids else {})

    def read_rows() -> Iterator[tuple[datetime, dict[str, Any]]]:
        return _read_documents(dataset, readers, {} if on_conflict == "replace" else existing, ids)

    matches = documents.compare_documents(dataset, (document for _, document in read_rows()), existing)
    if (different := matches[DocumentMatch.DIFFERENT]) and on_conflict == "refuse":
        cause = f"the file conflicts with {plural(different, 'document')} with the same _id but different values"
        hint = (
            "Use --on-conflict skip to keep the stored documents, or --on-conflict replace to overwrite them, "
            "which also drops the fields that the file lacks; nothing was loaded."
        )
        raise errors.SchemaMismatch("load", f"{readers[0].sheet.path.name} into {dataset.name}", cause, hint)
    wanted = NOT_SAME if on_conflict == "replace" else frozenset((DocumentMatch.MISSING,))
    counts = {"inserted": matches[DocumentMatch.MISSING], "replaced" if wanted is NOT_SAME else "skipped": different}
    units = stores.ledger.units(dataset.name, fingerprints=False)
    moved = merge_ranges((record.unit.begin, record.unit.end) for record in units)
    if overlaps_any(*span, moved):
        late = (document for at, document in read_rows() if overlaps_any(at, at + timedelta.resolution, moved))
        late_matches = documents.compare_documents(dataset, late, existing)
        counts["late"] = sum(late_matches[match] for match in wanted)
    if before_writing:
        before_writing()
        documents.write_documents(stores, dataset, (row for _, row in read_rows()), existing, wanted)
        if wanted is NOT_SAME:
            remove_resolved(stores, dataset, "load")
    return counts


def _read_documents(
    dataset: Dataset, readers: Sequence[TableReader], kept: Mapping[str, bytes], ids: IdChooser
) -> Iterator[tuple[datetime, dict[str, Any]]]:
    """Convert the rows of the input tables to documents, and yield each distinct document with its time.

    `kept` has the hashes of the stored documents that must not be replaced. Invalid rows raise SchemaMismatch at the
    end of their table.
    """
    digests: dict[str, bytes] = {}
    for reader in map(with_objects, readers):
        problems = ParseProblems()
        for row in (row for batch in reader.batches(problems) for row in batch.to_pylist()):
            try:
                file_id = read_file_id(reader, row.get("_id"))
                document = _to_document(dataset, reader, row | {"_id": file_id.text})
                key, document = ids.choose(document, file_id)
                digest = _digest(document)
            except (ValueError, OverflowError, RecursionError) as exc:
                problems.add(row[LINE], str(exc), getattr(exc, "remedy", ""))
                continue
            if key not in digests:
                digests[key] = digest
                yield parse_instant(row[dataset.time_column]), _with_related_symbol(dataset, reader, document, kept)
            elif digests[key] != digest:
                problems.add(
                    row[LINE], "the line has the same _id as an earlier line, but different values", _REPEATED_ID_REMEDY
                )
        if problems.count:
            raise bad_rows_error(reader.sheet.name, problems.shown, problems.count, problems.remedy)


def _with_related_symbol(
    dataset: Dataset, reader: TableReader, document: dict[str, Any], kept: Mapping[str, bytes]
) -> dict[str, Any]:
    """Return a Finnhub news article with its related symbol added as a field.

    The symbol is not part of the hash in `_id`.
    """
    if dataset.time_column != news.TIME or not news.has_related_symbols(reader.matched):
        return document
    symbol = news.related_symbol(document.get(RAW, {}))
    if symbol is None:
        return document

    def is_stored(article: dict[str, Any]) -> bool:
        return bool(kept and documents.compare_documents(dataset, [article], kept)[DocumentMatch.SAME])

    return choose_article(document | {trading_names.SYMBOL_COLUMN: symbol}, document, is_stored)


def _to_document(dataset: Dataset, reader: TableReader, row: dict[str, Any]) -> dict[str, Any]:
    values = {}
    for item in reader.matched.inputs:
        if (text := row[item.column]) is None:
            continue
        text = normalise_name(text) if item.column == trading_names.SYMBOL_COLUMN else text
        time_format = dataset.time_format if item.column == dataset.time_column else TimeFormat.DATE
        try:
            if item.pg_type == "json":
                value = parse_extended_json(text)
            else:
                value = parse_value(text, item.pg_type, time_format, is_rounded=reader.notation.is_rounded)
            value = UUID(value) if item.pg_type == "uuid" else value
        except (ValueError, RecursionError) as exc:
            raise ParseError(f"{item.column} {text[:80]!r}: {exc}", getattr(exc, "remedy", "")) from None
        values[reader.target.paths.get(item.column, item.column)] = value
    return build_document(values)


def _digest(document: dict[str, Any]) -> bytes:
    content = encode_document(document)
    if len(content) > DOCUMENT_BYTES_MAX:
        remedy = "Shorten these rows, or use --ignore NAME, which leaves that column out of every document"
        raise ParseError("the document is larger than MongoDB's limit of 16 MiB", remedy)
    return hashlib.blake2b(content, digest_size=16).digest()
