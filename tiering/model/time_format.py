"""The allowed values of a dataset's `time_format` setting in the policy file."""

from __future__ import annotations

from enum import StrEnum


class TimeFormat(StrEnum):
    """How a dataset encodes its times, if not as a native date type. See document_time.py and table_time.py."""

    DATE = "date"
    EPOCH_SECONDS = "epoch_seconds"
    EPOCH_MILLIS = "epoch_millis"
    EPOCH_MICROS = "epoch_micros"
    ISO = "iso"
    OBJECT_ID = "object_id"
    UUID7 = "uuid7"
    ULID = "ulid"
    ULID_LOWERCASE = "ulid_lowercase"
    SNOWFLAKE = "snowflake"

    @property
    def is_key(self) -> bool:
        """Whether the time is embedded at the start of an ID, as in a UUIDv7, ULID or snowflake ID."""
        return self in (TimeFormat.UUID7, TimeFormat.ULID, TimeFormat.ULID_LOWERCASE, TimeFormat.SNOWFLAKE)
