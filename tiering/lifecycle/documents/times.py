"""Prevent changes to a dataset's `time_format` that would make moved MongoDB documents impossible to find.

`time_format` says how a document stores its time. Warm documents, and the old copies kept for undo, are looked up by
time. A different format would hide them, or assign them to the wrong time ranges. A move therefore records the format
before it copies a document whose time is not a BSON date. A policy that no longer includes a recorded format is
refused.

Declaring a format or time zone for the first time is always allowed. The documents whose times then become readable are
still in the hot tier, and are moved like any document that arrives after its time range was moved.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING

from tiering.lifecycle.plan.definitions import format_changed_error
from tiering.model import Dataset, TimeFormat, Unit
from tiering.model.document_time import time_field
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.ledger import time_formats
from tiering.stores.opening import Stores

if TYPE_CHECKING:
    from tiering.stores.bson.batches import RawBatch


def record_format(stores: Stores, dataset: Dataset, unit: Unit, batch: RawBatch) -> None:
    """Record which time format is needed to read the timestamps in a batch of documents. Call this before copying the
    batch.
    """
    if dataset.time_format is TimeFormat.DATE:
        return
    from tiering.stores.bson.typed import narrowest_field  # imported here because it loads numba

    if (needed_field := narrowest_field(batch, time_field(dataset))).format is not TimeFormat.DATE:
        with stores.warm.transaction("record the time format of", str(unit)) as connection:
            time_formats.put_format(connection, unit, needed_field)


def require_format(stores: Stores, dataset: Dataset) -> None:
    """Raise PolicyError if documents were moved under a time format that the policy no longer accepts. Read-only."""
    with stores.warm.transaction("read the time format of", dataset.name, read_only=True) as connection:
        conflict = time_formats.find_conflict(connection, dataset.name, time_field(dataset))
    if conflict:
        raise format_changed_error(dataset, *conflict)


def forget_formats(stores: Stores, dataset: Dataset) -> None:
    """Delete the records of time formats that no moved documents use any more, so that they do not restrict later
    moves.
    """
    with stores.warm.transaction("forget the time formats of", dataset.name) as connection:
        time_formats.forget_unused(connection, dataset.name)


def suggest_format(stores: Stores, dataset: Dataset, begin: datetime = EARLIEST, end: datetime = LATEST) -> str:
    """Suggest policy settings for reading the unreadable times of hot documents; "" if no value looks like a time."""
    field = time_field(dataset)
    for other_format, value_filter in field.lookalikes(begin, end):
        if (value := stores.hot_documents.first_value(dataset.hot_collection, field, value_filter)) is not None:
            keys = f"`time_format: {other_format}`"
            if other_format is TimeFormat.ISO and replace(field, format=other_format, zone="").instant(value) is None:
                keys += " and the `time_zone` of text without a zone"
            if field.format not in (TimeFormat.DATE, other_format):
                keys += f" instead of `{field.format}`; otherwise convert them to BSON dates"
            return f"Values such as {value!r} count as times if the policy file gives {dataset.name} {keys}."
    return ""
