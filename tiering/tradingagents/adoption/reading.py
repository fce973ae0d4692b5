"""Read TradingAgents-CN's collections and convert their documents for `tiering adopt`, counting defects.

A survey does the same before a copy, without writing anything.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any

from tiering.ingest.files.plan import BarSample, Batches, decide_batches
from tiering.tradingagents.adoption.plan import bars
from tiering.tradingagents.adoption.plan.records import convert_article
from tiering.tradingagents.adoption.plan.routes import (
    BARS,
    DATASET_OF,
    NEWS,
    ROUTES,
    SKIP_REASONS,
    STATE_ROUTES,
    UNKNOWN,
    USER_DATASETS,
    CollectionRoute,
)
from tiering.tradingagents.adoption.plan.values import CODES, ConvertedDocument, Unusable
from tiering.tradingagents.adoption.stores.mongo import WINDOW, CollectionStats, DocumentSource, Filters

Progress = Callable[[int, str], None]
"""A progress callback that receives a number of processed documents and the name of their collection."""

ARTICLE_FIELDS = (
    *("url", "title", "publish_time", "data_source", "content", "summary"),
    *("market", "created_at", "updated_at"),
    *CODES,
)

COPY_PER_SURVEY = 1.0
"""The estimated duration of a copy, as a multiple of the time that `tiering adopt survey` took.

Both are dominated by reading. They were measured at 76 s and 82 s for 60,000 price bars.
"""

STORED_PER_BYTE = 1.0
"""The estimated bytes that Tiering stores per byte of source data.

The measured ratios are 0.7 for price bars with their indexes, and 1 for documents.
"""


@dataclass(frozen=True, slots=True)
class CopyEstimate:
    """An estimate of how long copying the TradingAgents-CN data takes, and how much space it needs in the hot tier."""

    seconds: float
    size_bytes: int


@dataclass(slots=True)
class ConversionCounts:
    """Statistics about converting the documents of one TradingAgents-CN collection.

    Attributes:
        dataset: The target dataset, or an empty string if the collection is not migrated.
        usable: The number of documents that were converted.
        mended: The number of repaired defects, by kind of defect.
        set_aside: The number of documents that could not be converted, by reason.
        twice: The number of documents that duplicate another document.
        erased: The number of documents skipped because their user has been erased from Tiering.
        expired: The number of documents skipped because their time range has expired in Tiering.
        omitted: For each field that has no column in the dataset, the number of documents with that field.
    """

    collection: str
    dataset: str
    documents: int = 0
    usable: int = 0
    mended: Counter[str] = field(default_factory=Counter)
    set_aside: Counter[str] = field(default_factory=Counter)
    twice: int = 0
    erased: int = 0
    expired: int = 0
    omitted: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class PlatformReader:
    """Reads TradingAgents-CN collections and converts their documents into rows for Tiering's datasets.

    Attributes:
        batches: The units of measurement inferred for each batch of price bars that was written together.
        filters: For each collection, filters for the documents to read. Other collections are read in full.
        names: Maps user names to user IDs, because old versions refer to users by name.
        is_partial: Whether the source may hold only part of a user's data.
        is_erased: Takes a dataset name and a document or row, and returns whether it belongs to an erased person.
        is_expired: Takes a dataset name and a row, and returns whether the row's time range has expired.
    """

    platform: DocumentSource
    batches: Batches
    filters: Mapping[str, Filters] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    is_partial: bool = False
    is_erased: Callable[[str, Mapping[str, Any]], bool] = lambda dataset, values: False
    is_expired: Callable[[str, Mapping[str, Any]], bool] = lambda dataset, values: False

    def is_unfiltered(self, routes: Iterable[CollectionRoute]) -> bool:
        """Return whether all these collections are read without a filter."""
        return not any(route.collection in self.filters for route in routes)

    def read(
        self,
        route: CollectionRoute,
        count: ConversionCounts,
        progress: Progress,
        aside: Callable[[dict[str, Any], str], None] | None = None,
    ) -> Iterator[tuple[dict[str, Any], ConvertedDocument]]:
        """Read a collection and yield (document, converted document) pairs, updating the statistics in `count`.

        Documents that cannot be converted are passed to the callback `aside`, with the reason.
        """
        convert = route.convert or partial(bars.convert_bar, batches=self.batches)
        for document in self.platform.read(route.collection, filters=self.filters.get(route.collection)):
            count.documents += 1
            progress(1, route.collection)
            if route.dataset in USER_DATASETS and (user := self.names.get(str(document.get("user_id")))):
                document["user_id"] = user
            try:
                converted = convert(document)
            except Unusable as exc:
                if self._is_of_erased_user(route, document):
                    count.erased += 1
                    continue
                count.set_aside[str(exc).partition(": ")[0]] += 1  # group by reason, without the bad value
                if aside:
                    aside(document, str(exc))
                continue
            if self.is_erased(route.dataset, converted.values):
                count.erased += 1
                continue
            if self.is_expired(route.dataset, converted.values):
                count.expired += 1
                continue
            count.mended.update(converted.mended)
            count.omitted.update(converted.omitted)
            count.usable += 1
            yield document, converted

    def _is_of_erased_user(self, route: CollectionRoute, document: Mapping[str, Any]) -> bool:
        """Return whether a document that cannot be converted belongs to a person whose data has been erased.

        The document's timestamp is ignored, because it cannot be trusted.
        """
        author = document.get("author")
        user = document.get("_id" if route.collection == "users" else "user_id")
        user = self.names.get(str(user), user)
        return self.is_erased(route.dataset, {"user_id": user, "author": author})

    def first_articles(self, existing: Container[str], span: tuple[datetime, datetime] | None) -> dict[bytes, Any]:
        """Choose which copy of each duplicated news article to keep, and map the article's hash to that copy's `_id`.

        TradingAgents-CN can store an article twice, eight hours apart. A copy that Tiering already has is preferred,
        and otherwise the first. `existing` contains the stored `_id`s as text, and `span` limits the search to a time
        range.
        """
        time_filter = {"publish_time": {"$gte": span[0] - WINDOW, "$lte": span[1] + WINDOW}} if span else {}
        fields = dict.fromkeys(ARTICLE_FIELDS, 1)
        first_ids = dict[bytes, Any]()
        stored_digests = set[bytes]()
        for document in self.platform.read(NEWS, fields, dict.fromkeys(self.platform.databases, time_filter)):
            with suppress(Unusable):
                digest = article_digest(convert_article(document).values)
                is_stored = str(document["_id"]) in existing
                if digest not in first_ids or (is_stored and digest not in stored_digests):
                    first_ids[digest] = document["_id"]
                if is_stored:
                    stored_digests.add(digest)
        return first_ids


def open_reader(
    platform: DocumentSource, progress: Progress, filters: Mapping[str, Filters] | None = None
) -> PlatformReader:
    """Create a `PlatformReader`, after inferring the bars' units of measurement and looking up the user IDs."""

    def read_bars() -> Iterator[BarSample]:
        for bar in bars.bars_in(platform.read(BARS, dict.fromkeys(bars.FIELDS, 1), (filters or {}).get(BARS))):
            progress(1, "units of bars")
            yield bar

    names = {str(user.get("username")): str(user["_id"]) for user in platform.read("users", {"username": 1})}
    return PlatformReader(platform, decide_batches(read_bars), filters or {}, names)


def survey_platform(
    platform: DocumentSource, progress: Progress
) -> tuple[list[CollectionStats], list[ConversionCounts]]:
    """Convert all TradingAgents-CN documents as a dry run, and return the collections and conversion statistics."""
    collections = platform.collections()
    names = {stats.name for stats in collections}
    counts = []
    reader = open_reader(platform, progress)
    for route in (*ROUTES, *STATE_ROUTES):
        if route.collection in names:
            count = ConversionCounts(route.collection, route.dataset)
            digests = set[bytes]()
            for _, converted in reader.read(route, count, progress):
                if route.collection == NEWS:
                    digest = article_digest(converted.values)
                    if digest in digests:
                        count.twice += 1
                    digests.add(digest)
            counts.append(count)
    return collections, counts


def estimate_copy(size_bytes: int, survey_seconds: float) -> CopyEstimate:
    """Estimate the time and disk space needed to copy the source, from its size and the duration of a dry run."""
    return CopyEstimate(survey_seconds * COPY_PER_SURVEY, int(size_bytes * STORED_PER_BYTE))


def reason_to_stay(collection: str) -> str:
    """Return the reason why a TradingAgents-CN collection is not converted, or an empty string if it is converted."""
    return "" if collection in DATASET_OF else SKIP_REASONS.get(collection, UNKNOWN)


def article_digest(values: Mapping[str, Any]) -> bytes:
    """Hash a news article's URL, title and publication time, to detect duplicates that have different `_id`s."""
    identity = [str(values.get(name)) for name in ("url", "title", "publish_time")]
    return hashlib.blake2b("\0".join(identity).encode("utf-8", "replace"), digest_size=16).digest()
