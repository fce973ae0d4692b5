"""Describe the tables and collections that `tiering init` inspects, and estimate what tiering would save.

`tiering init` drafts a policy file from these descriptions, by the following rules:

- A dataset's key is a unique index that contains the time column. If there is no such index, the key is the primary key
  or a unique index on NOT NULL columns. Parent and child tables always use this second kind of key.
- Rows are moved one month at a time, or one day at a time if a month has more than 2 GiB. A hypertable is moved in
  whole chunks. A range is at most a quarter of the age at which rows move, because it waits for its youngest row.
- A table becomes a child of another table, and moves together with it, if the foreign key cascades or is NOT NULL. A
  table does not become a child if the foreign key has SET NULL or SET DEFAULT, or if over 2% of the table's rows were
  written more than a week after their parent rows. An empty table needs no such proof.
- Estimates are based on a sample: 32 MiB of a table, 2,000 documents, or the whole time column of a compressed
  hypertable. Child rows are assumed to be as old as their parent rows.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from tiering.lifecycle.plan import GIB, SIZE_BYTES_MIN, CopyProfile, Route, RowSizes, estimate_rows, is_expected_to_fit
from tiering.model import Prices, Span, StorageClass
from tiering.model.space import SpaceCost
from tiering.policy.spans import is_never_longer, parse_span, subtract_span, unit_bounds

AGES = (Span(months=1), Span(months=6), Span(months=12), Span(months=24))
UNIT_BYTES_MAX = 2 * GIB
"""The most data that is moved as one month. A table that grows faster is moved one day at a time."""
GROWTH_MARGIN = 1.5
"""How much larger than today's largest time range a future one may be, and still be exported in place."""
_UNIT_AGES_MIN = {Span(months=1): Span(days=120), Span(days=7): Span(days=28), Span(days=1): Span()}
"""The lengths of a drafted time range, longest first, each with the lowest `--older-than` for which it is chosen."""


@dataclass(frozen=True, slots=True)
class MoveAge:
    """The age at which rows move. It counts from now if `is_calendar`, and otherwise from the table's newest row."""

    span: Span
    is_calendar: bool = True


@dataclass(frozen=True, slots=True)
class CandidateFinding:
    """A note in the report of `tiering init`: something that blocks tiering a table, or that tiering would change.

    Only a finding that blocks or `needs_decision` is printed. All findings are in the draft's comments and in the JSON.
    """

    text: str
    remedy: str = ""
    is_blocking: bool = False
    needs_decision: bool = False


@dataclass(slots=True)
class TieringCandidate:
    """A table or collection that `tiering init` considers for tiering, with the results of inspecting it.

    Attributes:
        kind: Either "table" or "collection".
        size_bytes, data_bytes: The size with and without indexes.
        entry: The proposed entry for the policy file, which is empty if none can be drafted.
        days: The estimated number of rows per day. Rows without a timestamp are counted under None.
        stuck_days: The days whose partitions cannot be moved.
        partition_bounds: The time ranges of the table's partitions, which are moved whole.
        children: The child tables whose rows are moved together with this table's rows.
        profile, sizes: How the rows would be copied, and their sizes in a sample.
        chunk_unit: For a hypertable, the length of time range that fits its chunks.
        exports_chunks: Whether a hypertable's chunks would be moved whole, and copied in compressed form.
        allows_in_place: Whether an ordinary table's time ranges would be exported in place if their size fits.
    """

    kind: str
    name: str
    size_bytes: int
    data_bytes: int
    row_count: int = 0
    dataset: str = ""
    entry: dict[str, Any] = field(default_factory=dict)
    days: Mapping[datetime | None, float] = field(default_factory=dict)
    stuck_days: set[datetime] = field(default_factory=set)
    partition_bounds: list[tuple[datetime, datetime]] = field(default_factory=list)
    findings: list[CandidateFinding] = field(default_factory=list)
    children: list[TieringCandidate] = field(default_factory=list)
    profile: CopyProfile = CopyProfile()
    sizes: RowSizes = RowSizes()
    chunk_unit: Span | None = None
    exports_chunks: bool = False
    allows_in_place: bool = False

    @property
    def accepted_names(self) -> set[str]:
        """The names by which the user can refer to it. A table's schema is optional."""
        return {self.name, self.name.split(".", 1)[-1]} if self.kind == "table" else {self.name}

    @property
    def family(self) -> list[TieringCandidate]:
        """This candidate and all its descendant tables, parents first."""
        return [self, *(member for child in self.children for member in child.family)]

    @property
    def is_ready(self) -> bool:
        """Whether this table or collection and all its child tables can be tiered without any changes."""
        return not any(finding.is_blocking for member in self.family for finding in member.findings)


@dataclass(frozen=True, slots=True)
class SavingEstimate:
    """The estimated savings and costs of tiering a table or collection, including its child tables.

    `older_bytes` maps each age in `AGES` to the size of the rows older than that.
    """

    older_bytes: Mapping[str, int]
    freed_bytes: int
    lake_bytes: int
    per_month: float
    extra_bytes: int
    wal_bytes: int


def split_words(name: str) -> list[str]:
    """Split `snake_case` or `camelCase` into lower-case words."""
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])\d*|[A-Z]?[a-z]+\d*|\d+", name)]


def resolve_overlaps(candidates: Sequence[TieringCandidate]) -> list[TieringCandidate]:
    """Remove or block proposed tables so that no table would be moved as the child of two different parents.

    A child of a blocked table may still be tiered on its own.
    """
    ready_roots: dict[str, TieringCandidate] = {}
    listed = set[str]()
    redundant = set[str]()
    tables = [candidate for candidate in candidates if candidate.kind == "table"]
    for table in sorted(tables, key=lambda table: -len(table.family)):
        if table.name in ready_roots or (table.name in listed and not table.is_ready):
            redundant.add(table.name)
            continue
        names = {member.name for member in table.family}
        listed |= names
        if table.is_ready and names.isdisjoint(ready_roots):
            ready_roots |= dict.fromkeys(names, table)
    for table in tables:
        if roots := {ready_roots.get(member.name, table).dataset for member in table.family} - {table.dataset}:
            text = f"some of its children already move with {', '.join(sorted(roots))}"
            table.findings.append(CandidateFinding(text, "Keep only one entry for each table.", True))
    return [candidate for candidate in candidates if candidate.kind != "table" or candidate.name not in redundant]


def unit_length(candidate: TieringCandidate, age: Span | None = None) -> Span:
    """Choose how long a time range of rows to move at once.

    For an ordinary table, this is the longest of a month, a week and a day that can be exported in place. Otherwise it
    is a month, or a day if a month would be too large. For a hypertable, it is a length that fits the chunks.

    With `age`, only lengths that are short beside that age are considered, so that rows move soon after they reach it.
    """
    if candidate.chunk_unit:
        return candidate.chunk_unit
    lengths = [length for length, age_min in _UNIT_AGES_MIN.items() if age is None or is_never_longer(age_min, age)]
    for length in lengths:
        if _fits_in_place(candidate, length):
            return length
    unit_bytes = _largest_share(candidate, lengths[0]) * candidate.data_bytes
    return Span(days=1) if unit_bytes > UNIT_BYTES_MAX else lengths[0]


def _fits_in_place(candidate: TieringCandidate, length: Span) -> bool:
    share = _largest_share(candidate, length) * GROWTH_MARGIN
    return candidate.allows_in_place and is_expected_to_fit(
        share * candidate.row_count, share * candidate.size_bytes, None
    )


def _largest_share(candidate: TieringCandidate, length: Span) -> float:
    """Return the fraction of the rows that the fullest time range of this length has."""
    counts: dict[datetime, float] = {}
    for day, count in candidate.days.items():
        if day:
            begin, _ = unit_bounds(day, length)
            counts[begin] = counts.get(begin, 0) + count
    return max(counts.values(), default=0) / max(1, candidate.row_count)


def find_due_days(candidate: TieringCandidate, age: MoveAge, now: datetime) -> tuple[datetime, list[datetime]]:
    """Return the time before which a table's rows would move now, and the sampled days that would move."""
    cutoff = subtract_span(_reference_time(candidate, age, now), age.span)
    due_before, _ = unit_bounds(cutoff, _drafted_unit(candidate))
    for begin, end in candidate.partition_bounds:
        if begin <= cutoff < end:
            due_before = begin
    return due_before, [day for day in candidate.days if day and day < due_before and day not in candidate.stuck_days]


def _reference_time(candidate: TieringCandidate, age: MoveAge, now: datetime) -> datetime:
    return now if age.is_calendar else min(now, max(filter(None, candidate.days), default=now))


def _drafted_unit(candidate: TieringCandidate) -> Span:
    return parse_span(candidate.entry.get("unit", "1mo"))


def estimate_saving(candidate: TieringCandidate, age: MoveAge, now: datetime, prices: Prices) -> SavingEstimate:
    """Estimate the space and money saved by moving a table's rows that have reached `age` to the lake."""
    row_count = sum(candidate.days.values())
    days = {day: count / row_count for day, count in candidate.days.items() if day}
    reference = _reference_time(candidate, age, now)

    def share_before(before: datetime) -> float:
        return sum(part for day, part in days.items() if day < before)

    size = sum(member.size_bytes for member in candidate.family)
    unit = _drafted_unit(candidate)
    _, due_days = find_due_days(candidate, age, now)
    due_share = sum(days[day] for day in due_days)
    unit_count = len({unit_bounds(day, unit) for day in due_days})
    cost = SpaceCost()
    for member in candidate.family:
        sizes = replace(member.sizes, file_bytes=member.sizes.file_bytes * unit_count)
        copies = member.profile.hot_copies + member.profile.export_copies
        if member is not candidate:  # child rows also pass through their late table
            copies += 1
        profile = replace(member.profile, hot_copies=copies)
        if _fits_in_place(candidate, unit) and size * due_share >= SIZE_BYTES_MIN * unit_count:
            profile = profile.for_route(Route.IN_PLACE)
        cost += estimate_rows(profile, sizes, member.row_count * due_share, member.data_bytes * due_share)
    freed_bytes = round(size * due_share)
    if candidate.exports_chunks:
        cost = replace(cost, extra_bytes=freed_bytes, wal_bytes=freed_bytes)
    lake = cost.lake_bytes
    price = dict(prices.gib_month)
    per_month = (freed_bytes * price.get("hot", 0) - lake * price.get(StorageClass.STANDARD, 0)) / GIB
    return SavingEstimate(
        {str(span): round(size * share_before(subtract_span(reference, span))) for span in AGES},
        freed_bytes,
        lake,
        per_month,
        cost.extra_bytes,
        cost.wal_bytes,
    )
