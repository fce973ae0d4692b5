"""Write and read the rows of the dataset `originals`, each of which is a saved version of a MongoDB document.

The rows are moved between tiers like those of any other table.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pyarrow as pa
from psycopg2.extensions import connection as Connection

from tiering.lifecycle import create_units
from tiering.lifecycle.planning import read_grid
from tiering.lifecycle.schema import read_layout
from tiering.model import Column, Dataset
from tiering.policy.spans import EPOCH
from tiering.query import BoundFilter
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import execute, fetch_value, map_errors
from tiering.stores.postgres.copy import write_rows
from tiering.stores.postgres.late_guard import bypass_guard
from tiering.tradingagents.original_rows import VALUES_LISTED_MAX, VERSION, BytewiseBound, select_rows
from tiering.tradingagents.originals.plan import DELETED, IdRange, Original, VersionReference, digest_of
from tiering.tradingagents.originals.stores import ledger
from tiering.tradingagents.originals.stores.documents import OBJECT_ID_PATTERN

_UPSERT = """INSERT INTO hot.originals SELECT * FROM pg_temp.saved
             ON CONFLICT (namespace, series, ts, id, version) DO UPDATE
             SET (digest, saved_at, deleted, subject, size, vault, document) = (excluded.digest, excluded.saved_at,
                 excluded.deleted, excluded.subject, excluded.size, excluded.vault, excluded.document)"""


def write(stores: Stores, dataset: Dataset, namespace: str, rows: Sequence[Original], *, keeps_older: bool) -> int:
    """Save documents as their latest versions in one transaction, and return the save time in microseconds.

    With `keeps_older`, a version that is saved again gets a new row, because the records of archived documents and
    `restore --at` rely on the first save time.
    """
    keys, times, ids, versions, sizes, subjects, vaults = zip(*(row.ref for row in rows), strict=True)
    units = sorted(set(map(read_grid(stores, dataset).unit_at, set(times))))
    create_units(stores, dataset, units)
    columns = read_layout(stores, dataset).live
    count = len(rows)
    refs = [row.ref for row in rows]
    repeated = read_saved_times(stores, dataset, namespace, refs, datetime.now(UTC)) if keeps_older else {}

    with closing(stores.hot.connect(f"save {namespace}")) as connection, map_errors("save", namespace):
        saved_at: datetime = fetch_value(connection, "SELECT now()")
        saved = (saved_at - EPOCH) // timedelta(microseconds=1)
        names = [f"{ref.version}@{saved}" if ref in repeated else ref.version for ref in refs]
        values: dict[str, Sequence[Any]] = {
            "namespace": [namespace] * count,
            "series": keys,
            "ts": times,
            "id": ids,
            # `version` is part of the key, so a constant makes the upsert overwrite current state.
            "version": names if keeps_older else [""] * count,
            "digest": [None if keeps_older and ref not in repeated else ref.version for ref in refs],
            "saved_at": [saved_at] * count,
            "deleted": [version == DELETED for version in versions],
            "subject": subjects,
            "size": sizes,
            "vault": vaults,
            "document": [row.document or None for row in rows],
        }
        _upsert(connection, columns, values)

        # Record this before the commit, so that a crash cannot leave rows that the next pass does not know to convert.
        if keeps_older:
            ledger.note_unconverted(stores, namespace, saved)
        connection.commit()
    return saved


def replace_vault(stores: Stores, dataset: Dataset, old_name: str, new_name: str, now: datetime) -> None:
    """Point the rows that refer to the encrypted file `old_name` to `new_name`, keeping their save times."""
    names = ("ts", "saved_at", "namespace", "series", "id", "version", "digest", "deleted", "subject", "size")
    select_list = ", ".join(("epoch_us(ts)", "epoch_us(saved_at)", *names[2:]))
    rows = list(select_rows(stores, dataset, select_list, [BoundFilter("vault", "=", (old_name,))], now))
    values: dict[str, Sequence[Any]] = dict(zip(names, zip(*rows, strict=True), strict=True))
    for name in names[:2]:
        values[name] = [EPOCH + timedelta(microseconds=at) for at in values[name]]
    values["vault"] = [new_name] * len(rows)
    create_units(stores, dataset, sorted(set(map(read_grid(stores, dataset).unit_at, set(values["ts"])))))
    columns = read_layout(stores, dataset).live
    with closing(stores.hot.connect(f"save {dataset.name}")) as connection, map_errors("save", dataset.name):
        _upsert(connection, columns, values)
        connection.commit()


def _upsert(connection: Connection, columns: Sequence[Column], values: Mapping[str, Sequence[Any]]) -> None:
    """Insert or overwrite rows of `originals`. `values` maps column names to values, and other columns are NULL."""
    schema = arrow_schema(columns)
    nulls = [None] * len(values["id"])
    batch = pa.record_batch([values.get(name, nulls) for name in schema.names], schema=schema)
    execute(connection, "CREATE TEMP TABLE saved (LIKE hot.originals) ON COMMIT DROP")
    write_rows(connection, "saved", columns, [batch])
    bypass_guard(connection)
    execute(connection, _UPSERT)


def bounds_around(namespace: str, refs: Sequence[VersionReference]) -> list[BoundFilter]:
    """Return column filters that match the rows of the referenced document versions, and few other rows."""
    times = [ref.at for ref in refs]
    by_column = {"namespace": {namespace}, "series": {ref.key for ref in refs}, "id": {ref.id for ref in refs}}
    bounds = [
        BoundFilter(name, "=", tuple(values)) for name, values in by_column.items() if len(values) <= VALUES_LISTED_MAX
    ]
    return [*bounds, BoundFilter("ts", ">=", (min(times),)), BoundFilter("ts", "<=", (max(times),))]


def bounds_of_range(namespace: str, ids: IdRange) -> list[BoundFilter]:
    """Return column filters that match exactly a collection's saved documents in a range of `_id`s."""
    bounds = [BoundFilter("namespace", "=", (namespace,)), BytewiseBound("id", ">=", (ids.begin,))]
    return [*bounds, BytewiseBound("id", "<", (ids.end,))] if ids.end else bounds


def find_later_id(stores: Stores, dataset: Dataset, namespace: str, ids: IdRange, count: int, now: datetime) -> str:
    """Return the saved ObjectId that comes `count` rows after the start of a range, or "" if the range has fewer."""
    bounds = [*bounds_of_range(namespace, ids), BytewiseBound("id", ">", (ids.begin,))]
    clauses = f"AND regexp_full_match(id, '{OBJECT_ID_PATTERN}') ORDER BY id LIMIT 1 OFFSET {count - 1:d}"
    rows = list(select_rows(stores, dataset, "id", bounds, now, clauses=clauses))
    return str(rows[0][0]) if rows else ""


def read_refs(
    stores: Stores, dataset: Dataset, bounds: Sequence[BoundFilter], now: datetime, ids: Sequence[str] = ()
) -> Iterator[tuple[str, VersionReference, int]]:
    """Yield (collection, reference, save time) for the saved documents in any tier that match the filters `bounds`.

    Save times are in microseconds since 1970.
    """
    select_list = f"namespace, epoch_us(saved_at), series, epoch_us(ts), id, {VERSION}, size, subject, vault"
    for namespace, saved_at, key, at, *rest in select_rows(stores, dataset, select_list, bounds, now, ("id", ids)):
        yield namespace, VersionReference(key, EPOCH + timedelta(microseconds=at), *rest), saved_at


def read_saved_times(
    stores: Stores, dataset: Dataset, namespace: str, refs: Sequence[VersionReference], now: datetime
) -> dict[VersionReference, int]:
    """Return when each of these versions was last saved, in microseconds, if it is stored."""
    wanted = {ref[:4]: ref for ref in refs}
    times = dict[VersionReference, int]()
    if refs:
        for _, row, saved in read_refs(stores, dataset, bounds_around(namespace, refs), now, [ref.id for ref in refs]):
            if ref := wanted.get(row[:4]):
                times[ref] = max(saved, times.get(ref, 0))
    return times


def read_documents(
    stores: Stores, dataset: Dataset, namespace: str, refs: Sequence[VersionReference], now: datetime
) -> Iterator[Original]:
    """Read the referenced document versions from any tier, omitting those that are missing or have a wrong hash."""
    pending = {(ref.key, ref.at, ref.version): ref for ref in refs}
    versions = VERSION, [ref.version for ref in refs]
    rows = select_rows(
        stores, dataset, "series, epoch_us(ts), subject, document", bounds_around(namespace, refs), now, versions
    )
    for key, at, subject, document in rows:
        if ref := pending.pop((key, EPOCH + timedelta(microseconds=at), digest_of(document or b"")), None):
            yield Original(ref if ref.subject == subject else ref._replace(subject=subject), document)
