"""Find the time up to which a dataset's rows may expire. plan/ages.py has the rules. This module only reads."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from tiering.lifecycle.plan import ages
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.model import Dataset, Residence
from tiering.model.table_time import on_clock
from tiering.stores.ledger.confirmed_time import read_clock
from tiering.stores.opening import Stores


def read_expiry_reference(
    stores: Stores, dataset: Dataset, residences: Sequence[Residence], newest_row_at: datetime | None, now: datetime
) -> datetime | None:
    """Return the time, on the dataset's clock, up to which ages are measured for expiry. None if nothing may expire."""
    if not with_age_rule(stores, dataset).ages_by_calendar:
        return ages.newest_row_reference(dataset, newest_row_at, now)
    if dataset.policy.retention is None:
        return None
    with stores.warm.transaction("read the clock of", stores.warm.name, read_only=True) as connection:
        clock = read_clock(connection)
    known_at = clock.recorded_at or ages.find_first_witness(dataset, residences, newest_row_at, clock.server_now)
    return on_clock(dataset, ages.limit_to_confirmed(now, ages.confirm_time(clock.server_now, known_at)))
