"""Find the keys that were used again after their row had left an ordinary table, whose unique index cannot see that."""

from __future__ import annotations

from collections.abc import Iterator

from tiering import errors
from tiering.lifecycle.lake.readable import is_out_of_lake
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.model.text import plural
from tiering.query.api import query
from tiering.query.engine import quoted
from tiering.stores.opening import Stores

NAMED_MAX = 5


def find_reused_keys(stores: Stores) -> Iterator[FsckFinding]:
    """Yield a finding for each dataset that has rows with one key and different times. Deep archive is not read."""
    for dataset in (one for one in stores.policies.datasets if one.table_key and one.is_tiered):
        units = stores.ledger.units(dataset.name, fingerprints=False)
        if not units or any(map(is_out_of_lake, units)):
            continue
        key = ", ".join(map(quoted, dataset.table_key))
        statement = f"""SELECT {key}, count(*) OVER () FROM {quoted(dataset.name)} GROUP BY {key} HAVING count(*) > 1
                        ORDER BY {key} LIMIT {NAMED_MAX}"""
        try:
            rows = [list(row.values()) for row in query(stores, statement).to_pylist()]
        except errors.TieringError as exc:
            yield FsckFinding(FindingCode.UNREADABLE, dataset.name, f"{exc.operation} {exc.subject}: {exc.cause}")
            continue
        if rows:
            listed = ", ".join(f"({', '.join(map(str, row[:-1]))})" for row in rows)
            text = f"{plural(rows[0][-1], 'key')} with several rows: ({', '.join(dataset.table_key)}) = {listed}"
            yield FsckFinding(FindingCode.REUSED_KEY, dataset.name, text)
