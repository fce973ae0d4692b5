"""Remove the sample data that `tiering seed` wrote, from every tier.

The samples are generated again from the recorded parameters. A stored row is removed only if it equals a sample in
every column, and a document or file only if it is equal in every byte. Matching by key, symbol or `source = 'seed'`
could also remove a user's own rows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

import pyarrow as pa
from psycopg2 import sql

from tiering import errors
from tiering.corrections import api as corrections
from tiering.corrections import build_condition, row_hash
from tiering.corrections.plan import SelectedKeys, Span
from tiering.lifecycle import Operation, begin_operation, lock_dataset_holds
from tiering.lifecycle import api as lifecycle
from tiering.model import Dataset, Form
from tiering.model.hints import LIFT_HOLD_HINT
from tiering.stores.bson.columns import MD5_COLUMN
from tiering.stores.bson.encode import encode_document
from tiering.stores.ledger.objects import forget_objects
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch, identifier
from tiering.tradingagents.seed import api, documents, users
from tiering.tradingagents.seed.records import SeedRecord, read_seed_records

OPERATION = "remove the samples of"
_BY_HAND = (
    "Choose the rows yourself, as in `tiering delete market_bars --where \"source = 'seed'\" --dry-run`. "
    "Sample symbols are like S00001, and sample users like user-00001."
)

_Condition = tuple[Span | None, str]
"""A time range, if the rows have one, and the SQL that selects the samples in it."""


@dataclass(frozen=True, slots=True)
class SeedRemoval:
    """The number of rows, documents or files removed from a dataset, or why its removal stopped."""

    dataset: str
    rows: int
    problem: str = ""


def remove_samples(
    stores: Stores, now: datetime, actor: str, progress: api.Progress = lambda *_: None, data_class: str | None = None
) -> list[SeedRemoval]:
    """Remove the unmodified sample data of every recorded `tiering seed` run.

    A problem in one dataset, such as a legal hold, does not stop the removal from the other datasets.

    It can be killed at any time and repeated.

    Raises:
        NotFound: no run is recorded.
    """
    records = read_seed_records(stores)
    if data_class:
        names = {dataset.name for dataset in stores.policies.datasets if dataset.policy.name == data_class}
        records = {name: records[name] for name in records if name in names}
    if not records:
        cause = "no run of `tiering seed` is recorded, so Tiering cannot distinguish sample rows from your own rows"
        raise errors.NotFound(OPERATION, data_class or "all datasets", cause, _BY_HAND)
    removals = []
    for name, dataset_records in records.items():
        try:
            dataset = lifecycle.require_dataset(stores, name)
            removals.append(SeedRemoval(name, _remove_from_dataset(stores, dataset, dataset_records, now, actor)))
        except errors.TieringError as exc:
            removals.append(SeedRemoval(name, 0, str(exc)))
        progress(name, removals[-1].rows)
    return removals


def _remove_from_dataset(
    stores: Stores, dataset: Dataset, records: Sequence[SeedRecord], now: datetime, actor: str
) -> int:
    if any(api.compute_checksum(dataset, record) != record.checksum for record in records):
        cause = "the sample generator now produces different rows, so the earlier samples cannot be recognized"
        raise errors.PermanentError(OPERATION, dataset.name, cause, _BY_HAND)
    with begin_operation(stores, Operation.DELETE, actor, [dataset]):
        if dataset.name in users.STATE_TABLES:
            count = _remove_state_rows(stores, dataset, records)
        elif dataset.form is Form.FILES:
            count = sum(_remove_files(stores, dataset, record) for record in records)
        else:
            count = _remove_tiered_rows(stores, dataset, records, now, actor)
    return count


def _remove_tiered_rows(
    stores: Stores, dataset: Dataset, records: Sequence[SeedRecord], now: datetime, actor: str
) -> int:
    conditions = [condition for record in records for condition in _unit_conditions(stores, dataset, record)]

    def find_keys(span: Span | None) -> SelectedKeys:
        for bounds, text in conditions:
            if span is None or (bounds and bounds[0] < span[1] and span[0] < bounds[1]):
                yield from build_condition(stores, dataset, text, now).find_keys(bounds)

    selection = corrections.select_rows(stores, dataset, find_keys)
    return corrections.delete(stores, selection, now, actor, "seed --remove").row_count


def _unit_conditions(stores: Stores, dataset: Dataset, record: SeedRecord) -> Iterator[_Condition]:
    """Yield each seeded time range with the SQL condition that selects its samples.

    Separate conditions avoid reading the time ranges in between.
    """
    undated_hashes: list[str] = []
    for unit in record.periods:
        if dataset.form is Form.TABLE:
            yield (unit.begin, unit.end), _row_condition(stores, dataset, api.generate_rows(record, unit))
            continue
        hashes = []
        for document in api.generate_documents(dataset, record, unit):
            hashes.append(hashlib.md5(encode_document(document), usedforsecurity=False).hexdigest())
            if not isinstance(document.get(dataset.time_column), datetime):
                undated_hashes.append(hashes[-1])
        yield (unit.begin, unit.end), _document_condition(hashes)
    if undated_hashes:
        yield None, _document_condition(undated_hashes)


def _document_condition(hashes: Iterable[str]) -> str:
    return f"{MD5_COLUMN} IN ({', '.join(map(repr, hashes))})"


def _row_condition(stores: Stores, dataset: Dataset, chunks: Iterable[pa.Table]) -> str:
    """Return a SQL condition that selects the stored rows identical to the rows in `chunks`.

    Rows are compared by hash. PostgreSQL computes the hashes, using the table's own column types.
    """
    table = partitions.hot_parent(dataset)
    with stores.hot.transaction(OPERATION, dataset.name) as connection:
        names = [name for name, _, _ in partitions.described_columns(connection, table)]
        create = "CREATE TEMP TABLE samples (LIKE {} INCLUDING DEFAULTS INCLUDING GENERATED) ON COMMIT DROP"
        execute(connection, sql.SQL(create).format(identifier(table)))
        for chunk in chunks:
            api.copy_rows(connection, "pg_temp.samples", chunk)
        rows = fetch(connection, f"SELECT ({row_hash(names, 'samples')})::text FROM pg_temp.samples")
    hashes = ",".join(digest for (digest,) in rows)
    return f"({row_hash(names, dataset.name)})::text = ANY('{{{hashes}}}'::text[])"


def _remove_state_rows(stores: Stores, dataset: Dataset, records: Sequence[SeedRecord]) -> int:
    condition = _row_condition(stores, dataset, map(api.generate_state, records))
    statement = sql.SQL("DELETE FROM {} AS {} WHERE {}").format(
        identifier(partitions.hot_parent(dataset)), sql.Identifier(dataset.name), sql.SQL(condition)
    )
    with stores.warm.transaction("lock the holds of", dataset.name) as ledger:
        _require_no_hold(dataset, lock_dataset_holds(stores, ledger, dataset).reason_for_dataset())
        with stores.hot.transaction(OPERATION, dataset.name) as connection:
            return execute(connection, statement)


def _remove_files(stores: Stores, dataset: Dataset, record: SeedRecord) -> int:
    count = 0
    for unit in record.periods:
        for key, _, data in documents.make_files(dataset, unit, record.now, record.seed):
            if versions := _find_sample_versions(stores, key, data):
                with stores.warm.transaction(OPERATION, unit.name) as ledger:
                    _require_no_hold(dataset, lock_dataset_holds(stores, ledger, dataset).reason_for(unit))
                    stores.files.delete_versions(versions)
                    forget_objects(ledger, stores.files.bucket, [key])
                count += 1
    return count


def _find_sample_versions(stores: Stores, key: str, data: bytes) -> list[tuple[str, str]]:
    # The versions are listed before the hash is read, so that a file which a user writes meanwhile is not among them.
    versions = list(stores.files.versions_of(key))
    with suppress(errors.NotFound):
        stat = stores.files.stat(key)
        if (stat.size, stat.sha256) == (len(data), hashlib.sha256(data).hexdigest()):
            return [(key, version.version_id) for version in versions if version.etag == versions[0].etag]
    return []


def _require_no_hold(dataset: Dataset, reason: str | None) -> None:
    if reason:
        raise errors.HeldError(OPERATION, dataset.name, f"the data is under legal hold: {reason}", LIFT_HOLD_HINT)
