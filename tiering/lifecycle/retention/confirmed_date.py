"""Advance the confirmed time, up to which rows with calendar ages may expire. plan/ages.py has the rules."""

from __future__ import annotations

from datetime import UTC, date, datetime

from tiering import errors
from tiering.lifecycle.plan import ages
from tiering.lifecycle.planning.survey import survey_dataset
from tiering.model import Dataset
from tiering.model.text import format_time
from tiering.stores.ledger.confirmed_time import put_confirmed_time, read_clock
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores


def advance_confirmed_time(stores: Stores, dataset: Dataset) -> None:
    """Record the database's time as confirmed if it is plausible. Each run does this before it plans a dataset.

    An implausible time leaves the record as it is, so that no number of runs can catch up with a wrong clock.
    """
    if not dataset.ages_by_calendar:
        return
    with stores.warm.transaction("read the clock of", stores.warm.name, read_only=True) as connection:
        clock = read_clock(connection)
    if clock.recorded_at and clock.server_now < clock.recorded_at + ages.SKEW_MAX:
        return  # a clock that went back must not take the record with it
    known_at = clock.recorded_at or ages.RELEASED_AT
    if clock.recorded_at is None and ages.confirm_time(clock.server_now, known_at) != clock.server_now:
        residences, newest = survey_dataset(stores, dataset, is_routine=True)
        known_at = ages.find_first_witness(dataset, residences, newest, clock.server_now)
    if ages.confirm_time(clock.server_now, known_at) == clock.server_now:
        with stores.warm.transaction("record the time of", stores.warm.name) as connection:
            put_confirmed_time(connection, clock.server_now)


def confirm_date(stores: Stores, today: date, actor: str) -> datetime:
    """Record a person's word that the database's clock is right, and return the confirmed time.

    Raises:
        BadArgument: The clock shows another date than `today`, in every time zone.
    """
    with stores.warm.transaction("record the time of", stores.warm.name) as connection:
        clock = read_clock(connection)
        if abs((clock.server_now.astimezone(UTC).date() - today).days) > 1:
            cause = f"the clock of PostgreSQL shows {format_time(clock.server_now)}"
            hint = "If the date that you gave is today's, correct that clock."
            raise errors.BadArgument("confirm the date", today.isoformat(), cause, hint)
        put_confirmed_time(connection, clock.server_now)
        append_audit(connection, actor, "confirm-date", "", None, {"from": clock.recorded_at, "to": clock.server_now})
    return clock.server_now
