"""Define the data types that describe an erasure, and format the erasure certificate as text.

The types describe the person, the locations of their rows, and what blocks the erasure. Stored records identify the
person only by a keyed hash.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import chain
from mmap import mmap
from typing import Any
from urllib.parse import urlsplit

from tiering.errors import PermanentError
from tiering.lifecycle.plan import ErasureRequest
from tiering.model.buckets import is_azure, location_url
from tiering.model.subjects import (
    COLLATED_PREFIX,
    PARENT_KEY_PREFIX,
    IdType,
    TypedId,
    derive_ids,
    hex_bytes,
)
from tiering.model.text import one_line, plural
from tiering.upgrade.readers.released_artifacts import QUARANTINE_SAMPLES

SHORT_NAME_BYTES_MAX = 5
"""A user ID of up to this many bytes counts as short, meaning that it can appear in unrelated data by chance.

For example, any five bytes occur in a few gigabytes of compressed data, and `12` occurs in almost any JSON.
"""

DISTINCT_BYTES_MIN = 6
"""A binary ID needs this many distinct bytes to be searched for in raw data.

IDs with fewer distinct bytes, such as the nil UUID, occur by chance in padding and in numbers.
"""

PEOPLE_MAX = 1000
"""The most people that one run can erase.

The limit exists because all their IDs are sent with each transaction, and their search results are kept in memory.
"""

SCAN_MEGABYTES_PER_SECOND = 200

NOBODY_FOUND = "Nobody with this ID was found. Check the ID, unless the person has been erased before."

OUT_OF_REACH = (
    "rows that were written, updated or moved after the erasure began: the stores are not read in one snapshot",
    "backups and archived WAL and oplog, until their retention ends; after a restore, `tiering reconcile` erases again",
    "the database servers' current WAL and oplog, and replicas until they have replayed it",
    "free space in pages and on disks, until it is overwritten",
    "the servers' own logs: PostgreSQL's if it logs every statement, and MongoDB's for slow operations",
    "the embedded stack's earlier data directories (mongo.secantusdb, mongo.before-sync-N), until they are deleted",
    "the directories that a recovery has moved aside (DIR.before-TIME), until they are deleted",
    "the collections of an unfinished restore of MongoDB (tiering_restore.*); erase again after it has ended",
    "the database that `tiering adopt` copies from, which is never changed and is not copied from again",
    QUARANTINE_SAMPLES,
    "journals on the applications' machines (TIERING_JOURNAL_DIR), until they are flushed or deleted",
    "copies outside the datasets that triggers, functions, subscribers or applications have made",
    "deleted objects that the storage provider can still restore (soft delete), until its retention ends",
)

_UNIT_KEY = re.compile(r"/(\d{8})(?:t(\d\d))?-g\d+-[0-9a-f]+\.parquet$")

_HEX = re.compile(r"(?:[0-9a-fA-F]{2}){8,}")

Subjects = Iterable[tuple[TypedId, datetime | None]]
"""User IDs found in stored data, each paired with the earliest timestamp of that user's rows."""

SparedRanges = Sequence[tuple[datetime, datetime]]
"""The `[begin, end)` time ranges that an erasure must skip because of a legal hold or S3 Object Lock."""


@dataclass(frozen=True, slots=True)
class DataSubject:
    """A person whose data is to be erased. `name` is the person's ID, which `repr` omits.

    When an erasure is repeated after a restore, it applies only to rows dated up to `until` or at a time in `later`. If
    a repeated erasure recognized only other IDs of the person (`known_ids`), `name` holds a keyed hash instead.
    """

    name: str = field(repr=False)
    until: datetime | None = None
    later: frozenset[datetime] = frozenset()
    known_ids: frozenset[TypedId] | None = field(default=None, compare=False, repr=False)

    @property
    def ids(self) -> frozenset[TypedId]:
        """All IDs under which the person's rows may be stored. By default, `name` converted to each type that fits."""
        return derive_ids(self.name) if self.known_ids is None else self.known_ids

    def ids_in(self, *spaces: str) -> list[str]:
        """List, as text, the person's IDs of the given kinds ("spaces"), such as UUID or text."""
        return sorted({text for space, text in self.ids if space in spaces})

    def with_ids(self, space: str, texts: Iterable[str]) -> DataSubject:
        """Return a copy of the person with additional IDs. `space` is the kind of those IDs, such as UUID or text."""
        return replace(self, known_ids=self.ids | {TypedId(space, text) for text in texts})

    def within(self, spaces: Collection[str]) -> DataSubject:
        """Return a copy of the person that keeps only IDs of the given kinds."""
        return replace(self, known_ids=frozenset(typed_id for typed_id in self.ids if typed_id.space in spaces))

    def without(self, space: str) -> DataSubject:
        """Return a copy of the person without the IDs of one kind."""
        return self.within({typed_id.space for typed_id in self.ids} - {space})

    @property
    def text_forms(self) -> list[str]:
        """The spellings of the person's ID to search for in free text and in keys."""
        forms = {self.name}
        for space, text in self.ids:
            if space in (IdType.UUID, IdType.OBJECT_ID):
                forms |= {text, text.upper(), text.replace("-", ""), text.replace("-", "").upper()}
            elif space not in (IdType.BYTES, IdType.LEGACY_UUID) and not space.startswith(PARENT_KEY_PREFIX):
                forms.add(text)
        return sorted(forms - {""})

    @property
    def binary_forms(self) -> list[bytes]:
        """The binary encodings of the person's ID to search for in binary data."""
        texts = self.ids_in(IdType.UUID, IdType.LEGACY_UUID, IdType.OBJECT_ID, IdType.BYTES)
        if _HEX.fullmatch(self.name) and not self.name.isdigit():
            texts.append(self.name)
        forms = set(map(hex_bytes, texts)) - {self.name.encode()}
        return sorted(form for form in forms if len(set(form)) >= DISTINCT_BYTES_MIN)

    @property
    def ignores_case(self) -> bool:
        """Whether this person's ID must be matched case-insensitively, because some column's collation ignores case."""
        spellings = {text for space, text in self.ids if space.startswith(COLLATED_PREFIX)}
        return self.name.swapcase() in spellings - {self.name}

    def covers(self, at: datetime | None) -> bool:
        """Return whether this erasure applies to a row of the person that has the timestamp `at`."""
        return self.until is None or at is None or at <= self.until or at in self.later

    @property
    def has_short_name(self) -> bool:
        """Whether the person's ID is so short that it could occur by chance, and must therefore match a whole value."""
        return len(self.name.encode()) <= SHORT_NAME_BYTES_MAX

    def is_mentioned_in(self, value: str | bytes | mmap) -> bool:
        """Return whether a value contains the person's ID as a whole word. For example, `user_123` lacks `user_12`.

        A very short ID must be the entire value, or be in double quotes as in JSON.
        """
        data = value.encode() if isinstance(value, str) else value
        name = self.name.encode()
        if self.has_short_name:
            return data[: len(name) + 1] == name or data.find(b'"' + name + b'"', 0) >= 0
        # The pattern begins with the name, because `re` finds a literal prefix 30 times as fast as a lookbehind.
        literal = re.escape(name)
        return re.search(literal + rb"(?<!\w" + literal + rb")(?!\w)", data) is not None


KeyedRow = tuple[DataSubject, str, datetime | None]
"""A tuple that describes one row: the person whom it belongs to, its key as normalized text, and its timestamp."""


def number_ids(people: Sequence[DataSubject], *spaces: str) -> dict[str, int]:
    """Map each ID of the given kinds, as text, to the index of its person in `people`."""
    return {text: number for number, person in enumerate(people) for text in person.ids_in(*spaces)}


@dataclass(frozen=True, slots=True)
class RunningErasure:
    """An erasure in progress. If the person was erased before, `follows` is the ID of their first erasure."""

    request: ErasureRequest
    follows: int | None

    @property
    def erasure_id(self) -> int:
        """The ID of this erasure in the table `tiering.erasure`."""
        return self.request.erasure_id


RunningErasures = Mapping[DataSubject, RunningErasure]


@dataclass(frozen=True, slots=True)
class PersonRows:
    """The number of rows that one person has in one table, collection, Parquet file or group of Redis keys.

    Attributes:
        store: The kind of storage: "hot", "warm", "lake" (Parquet files), "documents" (MongoDB) or "redis".
        place: The location: `schema.table`, `s3://bucket/key`, a collection or a Redis key prefix.
        counts: The number of rows per time range, keyed by the range's start. Rows in no range are counted under None.
        column: The name of the column in which the person's ID was found.
        is_minimum: Whether another column matches rows here too, which may or may not be the same rows.
    """

    store: str
    place: str
    dataset: str
    counts: Mapping[datetime | None, int]
    person: DataSubject
    column: str = ""
    is_minimum: bool = False

    @property
    def row_count(self) -> int:
        """The total number of the person's rows in this location."""
        return sum(self.counts.values())


@dataclass(frozen=True, slots=True)
class ErasureObstacle:
    """A legal hold or S3 Object Lock that prevents erasing the rows of one time range in one location.

    `until` is when the protection ends, or None if it has no end date.
    """

    dataset: str
    begin: datetime | None
    place: str
    row_count: int
    reason: str
    until: datetime | None

    def __str__(self) -> str:
        when = f"erasable from {self.until:%Y-%m-%d}" if self.until else "erasable when the hold is lifted"
        unit = f"{self.dataset}/{self.begin:%Y-%m-%d}" if self.begin else self.dataset
        return f"{unit}: {plural(self.row_count, 'row')}, {self.reason}; {when}"


@dataclass(frozen=True, slots=True)
class OutstandingPlace:
    """A dataset, Parquet file, Redis server or region that an erasure could not process and must return to.

    Attributes:
        store: The kind of location: "dataset", "lake" (a Parquet file), "redis" or "region".
        until: The date or the condition after which the erasure can continue there.
    """

    store: str
    place: str
    text: str
    until: str


UNTIL_QUERIED = "`tiering query` can read it, and the erasure is repeated"
"""The certificate's wording of how to complete an erasure after the verification query of a dataset failed.

`tiering reconcile` cannot resolve this, because it does not know the ID to query for.
"""


UNTIL_REPEATED = "that is resolved, and the erasure is repeated"
"""The certificate's wording of how to complete an erasure if documents from TradingAgents-CN were unreadable.

`tiering reconcile` cannot resolve this, so the user must repeat the erasure.
"""


def soft_delete_limits(url: str, bucket: str) -> list[str]:
    """Return a caveat for the certificate if the storage provider keeps deleted objects by default.

    The S3 API reveals neither this soft-delete setting nor the objects that it keeps. On Azure, a role for the data
    may not read the account's settings.
    """
    if is_azure(bucket):
        return [
            f"the files deleted from {location_url(bucket)}, if the storage account keeps them: Azure's soft delete "
            "does for its retention period, and blob versioning until you delete the old versions",
            "the blocks of interrupted uploads, which Azure keeps for 7 days",
        ]
    # Source: https://cloud.google.com/storage/docs/soft-delete
    if not (urlsplit(url).hostname or "").endswith(".googleapis.com"):
        return []
    return [f"the files deleted from {bucket}, which Google Cloud Storage's soft delete keeps for 7 days by default"]


def parse_unit_begin(key: str) -> datetime | None:
    """Parse the start of a Parquet file's time range from its S3 key.

    Return None for a compacted file, and for a key in any other format.
    """
    match = _UNIT_KEY.search(key)
    try:
        return match and datetime.strptime(match[1] + (match[2] or "00"), "%Y%m%d%H").replace(tzinfo=UTC)
    except ValueError:
        return None


class ErasureRefused(PermanentError):
    """A legal hold or S3 Object Lock blocks the erasure, so nothing was changed.

    Attributes:
        obstacles: The holds and locks that protect the data of any of the people.
        obstacles_by_person: The holds and locks for each person, in the order in which the people were given.
    """

    obstacles: tuple[ErasureObstacle, ...] = ()
    obstacles_by_person: Sequence[tuple[ErasureObstacle, ...]] = ()


def refusal_error(obstacles_by_person: Sequence[tuple[ErasureObstacle, ...]]) -> ErasureRefused:
    """Create an ErasureRefused error that lists every legal hold and S3 Object Lock that blocks the erasure."""
    hint = "Lift the holds, wait for the locks to expire, or erase everything else now with --except-locked."
    obstacles = tuple(chain.from_iterable(obstacles_by_person))
    subject = "the person" if len(obstacles_by_person) == 1 else "the people"
    error = ErasureRefused("erase", subject, "; ".join(map(str, obstacles)), hint)
    error.obstacles = obstacles
    error.obstacles_by_person = obstacles_by_person
    return error


def describe_store(store: str, *, is_one_database: bool) -> str:
    """Return the name under which a storage location, such as `hot` or `warm`, is shown to the user.

    If one PostgreSQL database serves both tiers, it is shown as `postgresql`. Records and JSON output call it `warm`.
    """
    return "postgresql" if store == "warm" and is_one_database else store


def certificate_text(certificate: Mapping[str, Any], *, is_one_database: bool = False) -> str:
    """Format an erasure certificate as human-readable text."""
    proof = certificate["proof"]
    outstanding = certificate.get("outstanding")
    places = [
        place | {"store": describe_store(place["store"], is_one_database=is_one_database)}
        for place in certificate["places"]
    ]
    lines = [
        f"Certificate of erasure {certificate['erasure_id']}",
        *([f"continues erasure {certificate['follows']}"] if certificate.get("follows") else []),
        f"person (keyed hash): {certificate['subject_hash']}",
        f"requested by: {certificate['asked_by']}",
        f"reason: {certificate['reason']}",
        f"from {certificate['opened_at']} to {certificate['closed_at']}",
        *([] if certificate.get("complete", True) else ["The erasure is not complete."]),
        *([] if certificate.get("found", True) else [NOBODY_FOUND]),
        "",
        *_format_section("Erased:", [place for place in places if place["state"] == "ERASED"]),
        "",
        *_format_section("Kept:", [place for place in places if place["state"] == "KEPT"]),
        "",
        *(["Outstanding:", *map(_outstanding_line, outstanding), ""] if outstanding else []),
        f"Verification: {_describe_scan(proof)}; found in {plural(len(proof['hits']), 'place')}"
        + (", apart from what is outstanding." if outstanding else "."),
        *(f"  {hit['place']}: {hit['text']}" for hit in proof["hits"]),
        *([f"Also queried: {', '.join(proof['queried'])}."] if proof.get("queried") else []),
        "",
        "Not covered:",
        *(f"  {text}" for text in proof.get("limits", ())),
        *(f"  {text}" for text in certificate["out_of_reach"]),
    ]
    if until := certificate.get("backups_until"):
        lines.append(f"Under the present retention, the last backup with this person's data expires about {until}.")
        lines.append("A backup that is kept after a loss of data stays until `tiering backups accept-loss`.")
    return "\n".join(map(one_line, lines)) + "\n"


def _describe_scan(proof: Mapping[str, Any]) -> str:
    if proof.get("is_subjects_only"):
        return "searched the subject columns of every store"
    return (
        f"read {plural(proof['objects'], 'object version')}, {plural(proof['tables'], 'table')}, "
        f"{plural(proof['collections'], 'collection')} and {plural(proof['keys'], 'key')}"
    )


def _outstanding_line(place: Mapping[str, str]) -> str:
    return f"  {place['store']} {place['place']}: {place['text']}; until {place['until']}"


def _format_section(title: str, places: Sequence[Mapping[str, Any]]) -> list[str]:
    return [title, *map(_place_line, places)] if places else [f"{title} nothing"]


def _place_line(place: Mapping[str, Any]) -> str:
    details = place["details"]
    if "objects" in details:
        return f"  {place['store']} {place['place']}: {plural(details['objects'], 'object')}"
    if "results" in details:
        return f"  {place['store']} {place['place']}: the samples of {plural(details['results'], 'validation result')}"
    hashes = ""
    if "before" in details:
        hashes = f", sha256 {details['before'][:16]} -> {(details.get('after') or 'none')[:16]}"
    keep_note = f", {details['reason']}, until {details.get('until') or 'lifted'}" if "reason" in details else ""
    return f"  {place['store']} {place['place']}: {plural(place['row_count'], 'row')}{hashes}{keep_note}"
