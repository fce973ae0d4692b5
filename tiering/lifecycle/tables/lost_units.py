"""Detect tables of the warm tier that somebody has dropped or emptied. The check reads one row of each table."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from tiering import errors
from tiering.model import Tier
from tiering.stores.ledger.records import OPEN_STATES, UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions


def find_lost_units(stores: Stores, records: Iterable[UnitRecord]) -> Iterator[UnitRecord]:
    """Yield the warm time ranges whose table is missing or empty, although Tiering's metadata says that they have
    rows.
    """
    for record in records:
        if record.tier is not Tier.WARM or not record.row_count or _has_rows(stores, record.location):
            continue
        # A move that runs meanwhile may have taken the table.
        unit = record.unit
        is_moving = stores.ledger.moves(unit.dataset, OPEN_STATES, unit.begin)
        if not is_moving and stores.ledger.unit(unit.dataset, unit.begin) == record:
            yield record


def _has_rows(stores: Stores, table: str) -> bool:
    with suppress(errors.NotFound), stores.warm.transaction("check", table, read_only=True) as connection:
        return partitions.has_rows(connection, table)
    return False
