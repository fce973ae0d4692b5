"""Read each tenant's retention period, and find the tenants' rows in all storage tiers. Nothing is changed."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from datetime import datetime

from psycopg2 import sql

from tiering import errors
from tiering.corrections.condition import build_condition, span_condition
from tiering.corrections.plan import SelectedKeys, Span, is_within_unit
from tiering.corrections.stores.mongo import decode_documents
from tiering.corrections.stores.postgres import UnitRows
from tiering.corrections.tables import open_unit_rows
from tiering.corrections.tenants.plan import HASH_LENGTH, hash_tenant
from tiering.lifecycle.documents import hot_collection, warm_collection
from tiering.lifecycle.planning import read_estimate
from tiering.lifecycle.schema import read_layout
from tiering.model import Dataset, Form, TenantLookup, TenantRetention, Unit
from tiering.model.table_time import time_axis
from tiering.policy.kinds import row_datasets
from tiering.query import QueryOptions, quote_identifier
from tiering.query.api import query
from tiering.query.postgres.api import CHUNK_TABLE, query_by_chunks
from tiering.stores.bson.batches import document_keys
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import fetch, identifier

log = logging.getLogger(__name__)

TENANTS_PER_QUERY = 100_000
"""The most tenants in one query, chosen so that their hashes fit within the statement length limit."""

OPERATION = "expire tenants of"


def identify_column(stores: Stores, dataset: Dataset, name: str) -> str:
    """Return a string that identifies a column, and changes if the column is replaced or its type changes.

    Raises SchemaMismatch if the table has no such column.
    """
    if dataset.form is not Form.TABLE:
        return next(f"{field.path} {field.kind}" for field in dataset.fields if field.name == name)
    for column in read_layout(stores, dataset).live:
        if column.name == name:
            return f"{name} {column.field_id} {column.pg_type}"
    cause = f"{dataset.hot_table} has no column {name}"
    raise errors.SchemaMismatch(OPERATION, dataset.name, cause, "Correct `tenant_retention` in the policy file.")


def require_searchable(stores: Stores, dataset: Dataset) -> None:
    """Raise SchemaMismatch if a large table has no index on its time column, so that each search would scan all of
    it.
    """
    if dataset.form is not Form.TABLE:
        return
    with stores.hot.transaction("survey", dataset.name, read_only=True) as connection:
        estimate = read_estimate(stores, connection, dataset)
    if estimate and not estimate.table.has_brin:
        cause = f"{estimate.table.name} is large, and no index begins with {dataset.time_column}"
        raise errors.SchemaMismatch(
            OPERATION,
            dataset.name,
            cause,
            "Create an index on that column with CREATE INDEX CONCURRENTLY, to avoid repeated scans of the whole "
            "table.",
        )


def read_plans(stores: Stores, dataset: Dataset, rule: TenantRetention) -> list[tuple[str, str | None]]:
    """Read the configured table of tenants, and return each tenant with its subscription plan or retention, as text.

    Raises PermanentError if that table cannot be read, or if its own rows are moved by Tiering.
    """
    lookup = rule.lookup
    if lookup is None:
        return [(plan, plan) for plan, _ in rule.keep]
    hint = (
        "Fix the cause, or correct `tenant_retention.lookup` in the policy file. Until then, no tenant's rows expire."
    )
    for other in row_datasets(stores.policies):
        if lookup.table == other.hot_table or (
            other.form is Form.DOCUMENTS and lookup.collection == other.hot_collection
        ):
            raise errors.PermanentError(
                OPERATION,
                dataset.name,
                f"the table of tenants is tiered itself, as the dataset {other.name}, so tenants whose rows "
                "have moved would be overlooked",
                hint,
            )
    try:
        return _read_table(stores, lookup) if lookup.table else list(_read_collection(stores, lookup))
    except errors.PermanentError as exc:
        cause = f"the tenant lookup {lookup.table or lookup.collection} cannot be read: {exc.cause}"
        raise errors.PermanentError(OPERATION, dataset.name, cause, hint) from exc


def _read_table(stores: Stores, lookup: TenantLookup) -> list[tuple[str, str | None]]:
    # PostgreSQL writes an interval as `2 mons 3 days 04:00:00`.
    statement = sql.SQL(
        """SELECT {key}::text, CASE WHEN pg_typeof({value}) = 'interval'::regtype
                  THEN replace(replace({value}::text, 'mons', 'mo'), ':00:00', 'h') ELSE {value}::text END
           FROM {table} WHERE {key} IS NOT NULL"""
    ).format(key=sql.Identifier(lookup.key), value=sql.Identifier(lookup.value), table=identifier(lookup.table))
    with stores.hot.transaction("read", lookup.table, read_only=True) as connection:
        return fetch(connection, statement)


def _read_collection(stores: Stores, lookup: TenantLookup) -> Iterator[tuple[str, str | None]]:
    if not stores.hot_documents.exists(lookup.collection):
        raise errors.NotFound("read", lookup.collection, "the collection does not exist")
    has_key = {lookup.key: {"$ne": None}}
    for batch in stores.hot_documents.read_matching(lookup.collection, has_key, fields=(lookup.key, lookup.value)):
        for document in decode_documents(bytes(batch.data)):
            plan = document.get(lookup.value)
            yield _field_text(document[lookup.key]), None if plan is None else _field_text(plan)


def _field_text(value: object) -> str:
    """Format a field value as SQL would, dropping `.0` because JavaScript stores whole numbers as doubles."""
    return str(value).lower().removesuffix(".0") if isinstance(value, bool | float) else str(value)


def count_tenant_rows(stores: Stores, dataset: Dataset, column: str, unit: Unit) -> Counter[str]:
    """Count each tenant's rows in one time range.

    The read does not count as use of the data in the access statistics, and it requests no restore from S3 Deep
    Archive.
    """
    select = f"SELECT coalesce({_hash_expression(dataset, column)}, ''), count(*)"
    rows = f"{quote_identifier(dataset.name)} WHERE {span_condition(dataset, (unit.begin, unit.end))}"
    if dataset.form is Form.TABLE:
        time = time_axis(dataset).micros_sql(quote_identifier(dataset.time_column))
        statement = f"{select} FROM {CHUNK_TABLE} AS {rows} AND ({time}) IS NOT NULL GROUP BY 1"
        results = query_by_chunks(stores, dataset, statement, QueryOptions(None, log.warning))
    else:
        results = [query(stores, f"{select} FROM {rows} GROUP BY 1")]
    counts = Counter[str]()
    for result in results:
        for tenant, count in zip(result[0].to_pylist(), result[1].to_pylist(), strict=True):
            counts[tenant] += int(count)
    return counts


def find_tenant_keys(
    stores: Stores, dataset: Dataset, column: str, tenants: Sequence[str], span: Span, now: datetime
) -> SelectedKeys:
    """Yield the key and the time of each row that belongs to one of `tenants` and lies in the time range `span`."""
    for start in range(0, len(tenants), TENANTS_PER_QUERY):
        hashes = ",".join(tenants[start : start + TENANTS_PER_QUERY])
        text = f"{_hash_expression(dataset, column)} = ANY(string_to_array('{hashes}', ','))"
        for key, at in build_condition(stores, dataset, text, now).find_keys(span):
            if at is not None:  # a key without a time, such as a UUIDv4, can sort into the range
                yield key, at


def recheck_tenant_keys(
    stores: Stores, dataset: Dataset, column: str, tenants: Set[str], unit: Unit, keys: Set[bytes]
) -> bool:
    """Return whether every key still has a writable row, and that row still belongs to one of `tenants`.

    Only the rows with these keys are read.
    """
    if dataset.form is Form.TABLE:
        with _open_rows(stores, dataset, unit) as rows:
            return rows.have_values(list(keys), _hash_expression(dataset, column), tenants)
    unseen_keys = set(keys)
    for place in (hot_collection(stores, dataset), warm_collection(stores, dataset)):  # the newer version first
        for batch in place.documents.find_batches(place.collection, list(unseen_keys)):
            fields, _ = to_lake_batch(batch, dataset)
            for tenant, at in zip(fields[column].to_pylist(), fields[dataset.time_column].to_pylist(), strict=True):
                # SQL may write a value of another type differently, so the search decides on that.
                is_due = isinstance(tenant, str | int) and hash_tenant(_field_text(tenant)) in tenants
                if not (is_due and is_within_unit(unit, at)):
                    return False
            unseen_keys.difference_update(document_keys(batch))
    return not unseen_keys


def find_needed_keys(stores: Stores, dataset: Dataset, unit: Unit, keys: Set[bytes]) -> dict[bytes, str]:
    """Find the given rows that other rows refer to through a foreign key. Return the constraint's name for each row's
    key.
    """
    with _open_rows(stores, dataset, unit) as rows:
        return rows.find_needed_keys(list(keys))


@contextmanager
def _open_rows(stores: Stores, dataset: Dataset, unit: Unit) -> Iterator[UnitRows]:
    columns = read_layout(stores, dataset).live
    with stores.hot.transaction(OPERATION, unit.name) as connection:
        yield open_unit_rows(connection, dataset, unit, columns)


def _hash_expression(dataset: Dataset, column: str) -> str:
    text = f'CAST({quote_identifier(column)} AS text) COLLATE "C"'
    if dataset.form is Form.TABLE:
        return f"left(encode(sha256(convert_to({text}, 'UTF8')), 'hex'), {HASH_LENGTH})"
    return f"left(sha256({text}), {HASH_LENGTH})"
