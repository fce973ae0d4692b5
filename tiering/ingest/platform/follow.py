"""Keep up with a platform that goes on writing, in rounds; its server has no change streams.

A round reads what is new by its `_id`, and what was changed by the dates that the platform writes beside, both from a
while before the newest: writers overtake each other, and some clocks differ. A collection that has more old documents
than before is read whole, and now and then one dataset is: that finds what was changed without a date.
A round that is killed is repeated: how far it came is recorded after its last row, and to write a row again changes
nothing. What the platform deletes stays here; it is counted.
Does not: wait between rounds.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from tiering.ingest.platform import record
from tiering.ingest.platform.copy import Compared, bring
from tiering.ingest.platform.plan.routes import BARS, DATASETS, ROUTES
from tiering.ingest.platform.reading import Count, Progress, open_reader
from tiering.ingest.platform.stores.mongo import Mark, Platform
from tiering.stores.opening import Stores

ROUNDS_PER_COMPARISON = 20


@dataclass(frozen=True, slots=True)
class Round:
    """What a round did.

    Attributes:
        collections: what came of each.
        deleted: documents that the platform has no more, by collection; their rows stay.
        behind: documents that the platform wrote since the round began.
    """

    number: int
    datasets: list[Compared]
    collections: list[Count]
    deleted: dict[str, int]
    behind: int

    @property
    def written(self) -> int:
        """Rows and documents."""
        return sum(one.written for one in self.datasets)

    def __str__(self) -> str:
        """Say it in a line."""
        written = ", ".join(f"{one.dataset} {one.written:,}" for one in self.datasets if one.written) or "nothing new"
        text = f"round {self.number}: {written}; {self.behind:,} documents behind"
        if self.deleted:
            listed = ", ".join(f"{name} {count:,}" for name, count in self.deleted.items())
            text += f"; deleted there and kept here: {listed}"
        return text


def follow_once(stores: Stores, platform: Platform, progress: Progress) -> Round:
    """Bring what the platform wrote since the last round; the first one brings all that is missing.

    Raises:
        PermanentError: the system was switched over.
    """
    with record.writing(stores):
        before = record.followed(stores, platform.address)
        fewer = _fewer(platform, before.marks)
        marks = {route.collection: platform.marks(route.collection, route.changed_in, route.window) for route in ROUTES}
        whole = choose_whole(before.rounds)
        known = {
            route.collection: before.marks[route.collection]
            for route in ROUTES
            if route.collection in before.marks and route.dataset != whole and fewer[route.collection] >= 0
        }
        filters = {name: {database: mark.recent for database, mark in those.items()} for name, those in known.items()}
        reader = open_reader(platform, progress, filters, before.scales if BARS in known else {})
        datasets, counts = bring(stores, reader, progress)
        record.put_followed(stores, platform.address, record.Followed(before.rounds + 1, marks, reader.scales))
    deleted = {name: count for name, count in fewer.items() if count > 0}
    return Round(before.rounds + 1, datasets, counts, deleted, behind(platform, marks))


def choose_whole(rounds: int) -> str:
    """Choose the dataset that is compared whole after so many rounds; empty: none."""
    turn, rest = divmod(rounds, ROUNDS_PER_COMPARISON)
    return "" if rest or not turn else DATASETS[turn % len(DATASETS)]


def behind(platform: Platform, marks: Mapping[str, Mapping[str, Mark]]) -> int:
    """Count what the platform wrote since the marks were made."""
    return sum(
        platform.count(name, {database: mark.later for database, mark in those.items()})
        for name, those in marks.items()
    )


def _fewer(platform: Platform, marks: Mapping[str, Mapping[str, Mark]]) -> dict[str, int]:
    """Count how many old documents are there no more; below zero: some came with old `_id`s, e.g. from a backup."""
    found = {}
    for name, those in marks.items():
        there = platform.count(name, {database: mark.old for database, mark in those.items()})
        found[name] = sum(mark.settled for mark in those.values()) - there
    return found
