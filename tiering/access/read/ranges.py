"""Represent the client's time range queries, and split queries with a limit into steps that can stop early."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from hashlib import sha256
from itertools import groupby
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access.codec import encode
from tiering.access.directory import UnitLocation
from tiering.model import Dataset, Tier
from tiering.model.unfinished import Staleness

if TYPE_CHECKING:
    from tiering.stores.opening import Stores

ATTEMPTS_MAX = 4
"""How often a time range is read before giving up. An attempt fails if its data moves during the read."""

GROWTH = 4
"""The factor by which the amount read grows from one step of a query to the next."""


@dataclass(frozen=True, slots=True)
class RangeQuery:
    """A query for a dataset's rows in `[begin, end)`, ordered by time and then by key.

    Attributes:
        where: The filters, as (column, accepted values) pairs.
        columns: The columns to return, or empty for all columns.
        newest_first: Whether the whole order is reversed.
        limit: The maximum number of rows, applied after sorting, or 0 for no limit.
        is_for_delete: Whether a delete is searching. It may read the rows that an unfinished delete has left.
    """

    dataset: str
    begin: datetime
    end: datetime
    where: tuple[tuple[str, tuple[Any, ...]], ...] = ()
    columns: tuple[str, ...] = ()
    newest_first: bool = False
    limit: int = 0
    is_for_delete: bool = False

    def adapt_stores(self, stores: Stores, dataset: Dataset) -> Stores:
        """Return the clients with which the query engine reads this range."""
        return stores.tolerating(dataset, Staleness.DELETE) if self.is_for_delete else stores

    @property
    def digest(self) -> str:
        """A hash that identifies the query."""
        try:
            content = encode([getattr(self, field.name) for field in fields(self)])
        except errors.PermanentError:  # a value that only the driver can convert, such as a NumPy integer
            content = ascii(self).encode()
        return sha256(content).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class ReadRoute:
    """Says whether the query engine or a replica may serve a read of hot and warm rows instead of the primary."""

    may_use_engine: bool = False
    may_use_replica: bool = False


PRIMARY = ReadRoute()


def make_range(
    dataset: str,
    begin: datetime,
    end: datetime,
    where: Mapping[str, Any] | None,
    columns: Sequence[str],
    newest_first: bool,
    limit: int,
) -> RangeQuery:
    """Build a RangeQuery from a caller's arguments. Raises PermanentError for naive times or a negative limit."""
    if begin.utcoffset() is None or end.utcoffset() is None:
        raise errors.PermanentError("read", dataset, "begin and end need a time zone", "Use datetime(…, tzinfo=UTC).")
    if limit < 0:
        raise errors.PermanentError(
            "read", dataset, f"the limit is {limit}, which is negative", "Use a positive limit, or 0 for no limit."
        )
    filters = []
    for column, value in sorted((where or {}).items()):
        values = tuple(value) if isinstance(value, list | tuple | set | frozenset) else (value,)
        filters.append((column, values))
    names = tuple(dict.fromkeys(columns))
    return RangeQuery(
        dataset, begin.astimezone(UTC), end.astimezone(UTC), tuple(filters), names, newest_first, int(limit)
    )


@dataclass(frozen=True, slots=True)
class RangePart:
    """A part of a range query, with the time ranges (`units`) in that part that have left the hot tier."""

    request: RangeQuery
    units: Sequence[UnitLocation]

    @property
    def is_cold(self) -> bool:
        """Whether this part of the query has to read Parquet files from the cold tier."""
        return any(unit.tier is Tier.COLD for unit in self.units)


def split_range(request: RangeQuery, locations: Sequence[UnitLocation]) -> Iterator[RangePart]:
    """Split a query with a limit into consecutive parts, in reading order. Without a limit, there is one part.

    The moved time ranges in one part have the same tier, and are either all in deep archive or all outside it. So rows
    that come before cold data are read without S3, and rows that come before data in deep archive are read without a
    restore.
    """
    if not request.limit:
        yield RangePart(request, locations)
        return
    is_reversed = request.newest_first
    remainder = request
    units: Sequence[UnitLocation] = ()
    for group in _group_units(locations[::-1] if is_reversed else locations):
        edge = group[0].end if is_reversed else group[0].begin
        if remainder.begin < edge < remainder.end:
            older = replace(remainder, end=edge)
            newer = replace(remainder, begin=edge)
            part, remainder = (newer, older) if is_reversed else (older, newer)
            yield RangePart(part, units)
        units = group
    yield RangePart(remainder, units)


def _group_units(units: Sequence[UnitLocation]) -> Iterator[list[UnitLocation]]:
    for _, same_tier in groupby(units, lambda unit: (unit.tier, unit.is_archived)):
        run = list(same_tier)
        size = 1
        while run:
            yield run[:size]
            run = run[size:]
            size = size * GROWTH


def cold_unit_error(dataset: str) -> errors.NotFound:
    """Build the error for a read that is restricted to the hot and warm tiers but needs rows on S3."""
    return errors.NotFound(
        "read",
        dataset,
        "a part of the time range is in the lake on S3, but the argument `tier` excludes S3",
        "To read the rows wherever they are stored, use tier='auto'.",
    )


def kept_changing_error(dataset: str) -> errors.StoreUnavailable:
    """Build the error for a read whose dataset was moved or altered during every attempt."""
    return errors.StoreUnavailable(
        "read",
        dataset,
        "the dataset kept changing during every attempt, because data was moved or columns were altered",
        "Repeat the read when the move or the migration has finished.",
    )
