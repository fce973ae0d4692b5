"""Read the platform's collections as what they become, and count what was settled on the way."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any

from tiering.ingest.platform.plan.bars import Group, Units, bar
from tiering.ingest.platform.plan.routes import (
    BARS,
    BECOMES,
    NEWS,
    OF_USERS,
    ROUTES,
    STATE_ROUTES,
    STAYS,
    UNKNOWN,
    Route,
)
from tiering.ingest.platform.plan.texts import article
from tiering.ingest.platform.plan.values import CODES, Adopted, Unusable
from tiering.ingest.platform.stores.mongo import WINDOW, Collected, Filters, Readable

Progress = Callable[[int, str], None]
"""Told of documents, and of their collection."""

UNIT_FIELDS = dict.fromkeys(("amount", "volume", "close", "data_source", "created_at", "updated_at"), 1)

ARTICLE_FIELDS = ("url", "title", "publish_time", "data_source", *CODES)


@dataclass(slots=True)
class Count:
    """What came of a collection.

    Attributes:
        dataset: where it goes; empty: it stays.
        usable: that become something.
        mended: how often each flaw was settled.
        set_aside: how many documents no rule settles, by reason.
        twice: that say the same as another one.
    """

    collection: str
    dataset: str
    documents: int = 0
    usable: int = 0
    mended: Counter[str] = field(default_factory=Counter)
    set_aside: Counter[str] = field(default_factory=Counter)
    twice: int = 0


@dataclass(frozen=True, slots=True)
class Reader:
    """Reads collections of the platform as rows and documents of ours.

    Attributes:
        scales: what volumes and amounts of bars count for.
        filters: collection → which documents; the others are read whole.
        names: user's name → identity; old versions wrote the one where others write the other.
        is_part: users may have more than is read.
    """

    platform: Readable
    scales: Mapping[Group, tuple[int, int]]
    filters: Mapping[str, Filters] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    is_part: bool = False

    def is_whole(self, routes: Iterable[Route]) -> bool:
        """Tell whether collections are read whole."""
        return not any(route.collection in self.filters for route in routes)

    def read(
        self, route: Route, count: Count, progress: Progress, aside: Callable[[dict[str, Any], str], None] | None = None
    ) -> Iterator[tuple[dict[str, Any], Adopted]]:
        """Yield each document that is usable, and what it becomes; `aside` takes the others, with the reason."""
        convert = route.convert or partial(bar, scales=self.scales)
        for document in self.platform.read(route.collection, filters=self.filters.get(route.collection)):
            count.documents += 1
            progress(1, route.collection)
            if route.dataset in OF_USERS and (user := self.names.get(str(document.get("user_id")))):
                document["user_id"] = user
            try:
                found = convert(document)
            except Unusable as exc:
                count.set_aside[_without_value(str(exc))] += 1
                if aside:
                    aside(document, str(exc))
                continue
            count.mended.update(found.mended)
            count.usable += 1
            yield document, found

    def first_articles(self, there: Container[str], span: tuple[datetime, datetime] | None) -> dict[bytes, Any]:
        """Choose of each article that came twice which one counts: one that is `there`, else the first.

        `there` has the `_id`s of our documents, as text; `span` leaves out articles of other times.

        Returns:
            A digest of the article → its `_id`.
        """
        near = {"publish_time": {"$gte": span[0] - WINDOW, "$lte": span[1] + WINDOW}} if span else {}
        fields = dict.fromkeys(ARTICLE_FIELDS, 1)
        first, settled = dict[bytes, Any](), set[bytes]()
        for document in self.platform.read(NEWS, fields, dict.fromkeys(self.platform.databases, near)):
            with suppress(Unusable):
                digest, is_there = digest_of(article(document).values), str(document["_id"]) in there
                if digest not in first or (is_there and digest not in settled):
                    first[digest] = document["_id"]
                if is_there:
                    settled.add(digest)
        return first


def open_reader(
    platform: Readable,
    progress: Progress,
    filters: Mapping[str, Filters] | None = None,
    scales: Mapping[Group, tuple[int, int]] | None = None,
) -> Reader:
    """Learn what reading needs: the units of bars that will be read, of which some `scales` are known, and users."""
    units = Units()
    for document in platform.read(BARS, UNIT_FIELDS, (filters or {}).get(BARS)):
        units.look(document)
        progress(1, "units of bars")
    names = {str(one.get("username")): str(one["_id"]) for one in platform.read("users", {"username": 1})}
    return Reader(platform, {**units.scales(), **(scales or {})}, filters or {}, names)


def survey(platform: Readable, progress: Progress) -> tuple[list[Collected], list[Count]]:
    """Read everything, and write nothing: what there is, what it becomes, and what is wrong with it."""
    found = platform.collections()
    names, counts = {one.name for one in found}, []
    reader = open_reader(platform, progress)
    for route in (*ROUTES, *STATE_ROUTES):
        if route.collection in names:
            count, seen = Count(route.collection, route.dataset), set[bytes]()
            for _, adopted in reader.read(route, count, progress):
                if route.collection == NEWS:
                    digest = digest_of(adopted.values)
                    count.twice += digest in seen
                    seen.add(digest)
            counts.append(count)
    return found, counts


def reason_to_stay(collection: str) -> str:
    """Say why nothing of a collection is copied; empty if it is."""
    return "" if collection in BECOMES else STAYS.get(collection, UNKNOWN)


def digest_of(values: Mapping[str, Any]) -> bytes:
    """Make a number of what tells an article from others; its two copies have two `_id`s."""
    told = [str(values.get(name)) for name in ("url", "title", "publish_time")]
    return hashlib.blake2b("\0".join(told).encode("utf-8", "replace"), digest_size=16).digest()


def _without_value(text: str) -> str:
    """Take the value out of a reason, `'17' is no day`, so that equal ones are counted together."""
    _, quote, rest = text.rpartition("' ")
    return f"its value {rest}" if quote else text
