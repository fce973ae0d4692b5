"""Choose the column that determines a row's age, for `tiering init`, and report doubtful choices.

A partitioned table uses its partition column. For other tables, the candidate columns are ranked using a sample of
2,000 random rows. The criteria, most important first, are that the column has values, increases with a serial key, is
indexed, and has a name like `created_at`. A key that begins with a timestamp, such as a UUIDv7, is chosen unless an
indexed column is equally good.

In MongoDB documents, fields are searched up to three levels deep, and `_id` is the last resort. Numbers are read as
Unix times, in the unit (such as seconds or milliseconds) that puts 90% of the values between 1979 and 2255.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Any

from tiering.model import Kind, TimeFormat
from tiering.model.document_time import MICROS_PER, TimeField
from tiering.model.key_axes import KeyAxis, SnowflakeAxis, UlidAxis, Uuid7Axis
from tiering.onboarding.plan.candidates import CandidateFinding, TieringCandidate, split_words

OUTLIER_SHARE = 0.02
"""The fraction of sampled rows that may be ignored as outliers when judging a time column."""

TWITTER_EPOCH = 1_288_834_974_657
KEY_AXES: dict[TimeFormat, KeyAxis] = {
    TimeFormat.UUID7: Uuid7Axis(),
    TimeFormat.ULID: UlidAxis(),
    TimeFormat.ULID_LOWERCASE: UlidAxis(is_lowercase=True),
    TimeFormat.SNOWFLAKE: SnowflakeAxis(shift=22, epoch_millis=TWITTER_EPOCH),
}
"""The decoders with which `tiering init` extracts timestamps from time-ordered keys, by key format.

Snowflake IDs do not reveal their epoch, so the user has to confirm it.
"""

HISTORY_COLUMN = "history_date"
"""The time at which django-simple-history wrote a row. The row's other times are copied from the original table."""

_HOUR = 3600
_DAY = 86_400
_WEEK = 7 * 86_400
_YEAR_1000 = -30_610_224_000
_YEAR_3000 = 32_503_680_000
_YEAR_2008 = 1_199_145_600
_CREATION_WORDS = {"created", "create", "creation", "inserted", "occurred", "recorded", "logged", "event"}
_TIME_WORD = re.compile(r"^(at|on|ts|epoch|ms|millis|clock|date|created|inserted|occurred|recorded|logged)$|time|stamp")
_NO_AGE_WORD = re.compile(r"delet|expir|birth|^(next|due|until|deadline|timeout|dob|id)$")
_UPDATE_WORD = re.compile(r"updat|modif|^(last|latest)$")


@dataclass(frozen=True)
class TimeColumn:
    """A column or document field whose values can be read as timestamps, with a sample of those values.

    Attributes:
        seconds: The value in each sampled row, in seconds since 1970, or None if the row has no timestamp.
        needs_zone: Whether the values lack a time zone.
        is_indexed: Whether any index contains the column. This is false for serial keys and foreign keys.
        is_identifying: Whether a unique index contains the column.
        has_serial_key: Whether the sample is sorted by an integer key, which presumably reflects insertion order.
    """

    name: str
    seconds: Sequence[float | None]
    format: TimeFormat = TimeFormat.DATE
    needs_zone: bool = False
    is_required: bool = False
    is_indexed: bool = False
    is_identifying: bool = False
    has_serial_key: bool = False

    @cached_property
    def filled_share(self) -> float:
        """The fraction of sampled rows that have a timestamp in this column, or 1 if the sample is empty."""
        return 1 - self.seconds.count(None) / max(1, len(self.seconds))

    @cached_property
    def follows_key(self) -> bool:
        """Whether this column's timestamps are in the same order as the table's serial key, to within a day."""
        steps = [after - before for before, after in pairwise(filter(None, self.seconds))]
        reversals = min(sum(step < -_DAY for step in steps), sum(step > _DAY for step in steps))
        return self.has_serial_key and reversals < OUTLIER_SHARE * len(steps)

    @property
    def means_creation(self) -> bool:
        """Whether the column's name suggests a creation time, like `created_at`."""
        return not _CREATION_WORDS.isdisjoint(split_words(self.name))

    @property
    def means_update(self) -> bool:
        """Whether the column's name suggests a modification time, like `updated_at`."""
        return _has_word(self.name, _UPDATE_WORD)

    @property
    def is_plain_number(self) -> bool:
        """Whether the column is numeric and only its values suggest a time, as phone numbers might by chance."""
        if self.format is TimeFormat.SNOWFLAKE:
            return True
        return self.format in MICROS_PER and not _has_word(self.name, _TIME_WORD)


def epoch_format(values: Iterable[object]) -> TimeFormat | None:
    """Guess the unit of numeric Unix timestamps, such as seconds or milliseconds, or return None if none fits.

    A unit fits if it puts at least 90% of the non-zero values between the years 1979 and 2255.
    """
    numbers = [value for value in values if isinstance(value, int | float) and value]
    for time_format, micros in MICROS_PER.items():
        if numbers and sum(3e14 <= number * micros < 9e15 for number in numbers) >= 0.9 * len(numbers):
            return time_format
    return None


def is_placeholder(seconds: float) -> bool:
    """Return whether a time is of the kind that applications write for "none", such as -1, 0001-01-01 or 9999-12-31."""
    return abs(seconds) <= _DAY or not _YEAR_1000 <= seconds < _YEAR_3000


def key_format(kind: Kind, values: Sequence[object]) -> TimeFormat | None:
    """Guess which time-ordered ID format, such as UUIDv7 or ULID, a key's values have.

    The format that yields a timestamp for the most values wins. Return None if so few match that it could be chance.
    """
    best_format = None
    best_count = OUTLIER_SHARE * len(values)
    for time_format, axis in KEY_AXES.items():
        times = list(filter(None, map(axis.time_of, values))) if axis.kind is kind else []
        if len(times) > best_count:
            best_format = time_format
            best_count = len(times)
    return best_format


def find_time_fields(documents: Sequence[Mapping[str, Any]], indexed_fields: Collection[str]) -> Iterator[TimeColumn]:
    """Yield the fields that hold a time in at least half of the documents, each with its best-fitting format."""
    for name, count in sorted(Counter(name for document in documents for name in document).items()):
        if 2 * count < len(documents):
            continue
        values = [document.get(name) for document in documents]
        epoch = epoch_format(values)
        readings = [
            TimeField(name, time_format) for time_format in (TimeFormat.DATE, epoch, TimeFormat.ISO) if time_format
        ]
        readings += [TimeField(name, TimeFormat.ISO, "UTC"), TimeField(name, TimeFormat.OBJECT_ID)]
        dated_counts = {}
        for reading in readings:
            dated_counts[reading] = sum(reading.micros(value) is not None for value in values)
        best_reading = max(dated_counts, key=dated_counts.__getitem__)
        if 2 * dated_counts[best_reading] >= len(documents):
            yield TimeColumn(
                name,
                [micros / 1e6 if micros else None for micros in map(best_reading.micros, values)],
                best_reading.format,
                needs_zone=bool(best_reading.zone),
                is_indexed=name in indexed_fields,
            )


def shortlist_fields(fields: Sequence[TimeColumn]) -> list[TimeColumn]:
    """Narrow down the fields to consider as a document's time.

    Top-level fields are preferred. If none is suitable, nested fields are added, and finally `_id`.

    An ObjectId in another field usually has the time of the document that it refers to.
    """
    times = [field for field in fields if field.format is not TimeFormat.OBJECT_ID]
    for shortlist in ([field for field in times if "." not in field.name], times):
        if rank_time_columns(shortlist):
            return shortlist
    return [field for field in fields if field.format is not TimeFormat.OBJECT_ID or field.name == "_id"]


def rank_time_columns(columns: Iterable[TimeColumn]) -> list[TimeColumn]:
    """Sort columns so that the one most likely to hold a row's creation time comes first.

    Unsuitable columns, such as `expires_at`, are left out.
    """
    age_columns = [
        column
        for column in columns
        if column.filled_share
        and (column.format is TimeFormat.OBJECT_ID or column.format.is_key or not _has_word(column.name, _NO_AGE_WORD))
        and (column.is_indexed or not column.is_plain_number)
    ]
    return sorted(
        age_columns,
        key=lambda column: (
            column.is_plain_number,
            column.filled_share < 0.5,
            not column.follows_key,
            column.means_update,
            column.filled_share < 1 - OUTLIER_SHARE,
            not column.is_identifying,
            not column.is_indexed,
            column.format.is_key,  # queries are more likely to filter by a timestamp
            not column.means_creation,
            not column.is_required,
        ),
    )


def find_doubt(ranked_columns: Sequence[TimeColumn]) -> str | None:
    """Return a reason to doubt that the top-ranked column holds a row's creation time, or None if there is none."""
    chosen, *others = ranked_columns
    if chosen.format is TimeFormat.SNOWFLAKE:
        return "it looks like a snowflake ID, whose epoch is unknown"
    if chosen.is_plain_number:
        return "it is a number that need not be a time"
    if chosen.format is TimeFormat.OBJECT_ID and min(filter(None, chosen.seconds)) < _YEAR_2008:
        return "some of its ObjectIds are older than MongoDB, so they may be hashes or counters"
    if chosen.filled_share < 0.5:
        return "most of its values have no time" if chosen.format.is_key else "most rows have no value"
    if chosen.means_update and not (chosen.follows_key and chosen.is_indexed):
        return "the application seems to update it"
    if rival_names := ", ".join(other.name for other in others if _is_rival(other, chosen)):
        return f"the sample does not rule out {rival_names}"
    if chosen.has_serial_key and len(chosen.seconds) > 1 and not (chosen.follows_key or chosen.is_identifying):
        return "it does not follow the order of the key, so new rows may have old times"
    return None


def is_written_later(time_pairs: Collection[tuple[float, float]]) -> bool:
    """Return whether child rows are written long after their parent rows, given (child time, parent time) pairs.

    "Long" means over a week, or in a young database over a tenth of its history.
    """
    times = [time for time, _ in time_pairs]
    history_seconds = max(times, default=0) - min(times, default=0)
    delay_max = min(_WEEK, max(_HOUR, history_seconds / 10))
    return sum(time - parent_time > delay_max for time, parent_time in time_pairs) > OUTLIER_SHARE * len(times)


def time_entry(time: TimeColumn, zone: str) -> dict[str, object]:
    """Return the policy file settings, such as `time_column` and `time_zone`, that describe a time column."""
    entry: dict[str, object] = {"time_column": time.name}
    if time.format is not TimeFormat.DATE:
        entry["time_format"] = str(time.format)
    if time.format.is_key:
        entry |= KEY_AXES[time.format].parameters
    if time.needs_zone:
        entry["time_zone"] = zone
    return entry


def time_findings(candidate: TieringCandidate, time: TimeColumn, zone: str) -> Iterator[CandidateFinding]:
    """Yield warnings about the chosen time column, such as a missing time zone or rows without a timestamp."""
    if time.needs_zone:
        remedy = "Change `time_zone` if that is wrong."
        yield CandidateFinding(f"{time.name} has no time zone; the draft says {zone}", remedy, needs_decision=True)
    if time.format is TimeFormat.SNOWFLAKE:
        remedy = "Change `time_epoch` and `time_shift` to those of your generator. Sonyflake needs `time_tick: 10`."
        text = f"the epoch of the IDs in {time.name} is unknown, so the draft uses Twitter's epoch"
        yield CandidateFinding(text, remedy, needs_decision=True)
    if undated_count := round(candidate.days.get(None, 0)):
        text = f"{time.name} has no time in about {undated_count:,} of the rows, which never move"
        yield CandidateFinding(text, needs_decision=undated_count > OUTLIER_SHARE * candidate.row_count)


def _is_rival(other: TimeColumn, chosen: TimeColumn) -> bool:
    """Return whether `other` is a plausible alternative to the chosen time column that would move different rows."""
    if other.means_update or other.format.is_key or other.filled_share < 0.9 * chosen.filled_share:
        return False
    has_advantage = other.is_identifying or other.is_indexed > chosen.is_indexed or chosen.means_update
    if chosen.follows_key and not other.follows_key and not has_advantage:
        return False
    gaps = [abs(left - right) for left, right in zip(chosen.seconds, other.seconds, strict=True) if left and right]
    return not gaps or sum(gap > _WEEK for gap in gaps) > OUTLIER_SHARE * len(gaps)


def _has_word(name: str, pattern: re.Pattern[str]) -> bool:
    return any(map(pattern.search, split_words(name.removeprefix("_id."))))
