"""Find the keys that were used again after their row had left an ordinary table, whose unique index cannot see that."""

from __future__ import annotations

from collections.abc import Iterator

from tiering import errors
from tiering.lifecycle.lake.readable import is_deep_archived
from tiering.lifecycle.plan.fsck import FindingCode, FsckFinding
from tiering.model.text import plural
from tiering.query.api import query
from tiering.query.engine import quote_identifier
from tiering.stores.opening import Stores

EXAMPLES_MAX = 5


def find_reused_keys(stores: Stores) -> Iterator[FsckFinding]:
    """Yield a finding for each dataset that has rows with one key and different times. Deep archive is not read."""
    for dataset in (dataset for dataset in stores.policies.datasets if dataset.table_key and dataset.is_tiered):
        units = stores.ledger.units(dataset.name, fingerprints=False)
        if not units or any(map(is_deep_archived, units)):
            continue
        key = ", ".join(map(quote_identifier, dataset.table_key))
        view_name = quote_identifier(dataset.name)
        statement = f"""SELECT {key}, count(*) OVER () FROM {view_name} GROUP BY {key} HAVING count(*) > 1
                        ORDER BY {key} LIMIT {EXAMPLES_MAX}"""
        try:
            rows = [list(row.values()) for row in query(stores, statement).to_pylist()]
        except errors.TieringError as exc:
            yield FsckFinding(FindingCode.UNREADABLE, dataset.name, f"{exc.operation} {exc.subject}: {exc.cause}")
            continue
        if rows:
            examples = ", ".join(f"({', '.join(map(str, row[:-1]))})" for row in rows)
            text = f"{plural(rows[0][-1], 'key')} with several rows: ({', '.join(dataset.table_key)}) = {examples}"
            yield FsckFinding(FindingCode.REUSED_KEY, dataset.name, text)
