"""The values of the dataset key `time_format`."""

from __future__ import annotations

from enum import StrEnum


class TimeFormat(StrEnum):
    """What counts as a time besides the store's own date types (document_time.py, table_time.py)."""

    DATE = "date"
    EPOCH_SECONDS = "epoch_seconds"
    EPOCH_MILLIS = "epoch_millis"
    EPOCH_MICROS = "epoch_micros"
    ISO = "iso"
    OBJECT_ID = "object_id"
