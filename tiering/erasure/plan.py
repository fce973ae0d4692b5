"""Define the data types of an erasure (the person, row locations, obstacles), and render its certificate.

Anything that is stored identifies the person only by a keyed hash.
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
from tiering.model.subjects import (
    COLLATED_PREFIX,
    PARENT_KEY_PREFIX,
    IdType,
    TypedId,
    derive_ids,
    hex_bytes,
)
from tiering.model.text import one_line, plural

SHORT_NAME_BYTES_MAX = 5
"""Names up to this length occur by chance: five bytes in a few gigabytes of compressed data, `12` in any JSON."""

DISTINCT_BYTES_MIN = 6
"""Binary IDs with fewer distinct bytes, such as the nil UUID, occur by chance in padding and in numbers."""

PEOPLE_MAX = 1000
"""The most people in one run. Their names are sent with each transaction, and their plans are in memory."""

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
    "sample rows in the Prefect artifacts of earlier releases' quarantines, until their flow runs are deleted",
    "journals on the applications' machines (TIERING_JOURNAL_DIR), until they are flushed or deleted",
    "copies outside the datasets that triggers, functions, subscribers or applications have made",
    "deleted objects that the storage provider can still restore (soft delete), until its retention ends",
)

_UNIT_KEY = re.compile(r"/(\d{8})(?:t(\d\d))?-g\d+-[0-9a-f]+\.parquet$")

_HEX = re.compile(r"(?:[0-9a-fA-F]{2}){8,}")

Subjects = Iterable[tuple[TypedId, datetime | None]]
"""Subject values, each with the earliest time of its rows."""

SparedRanges = Sequence[tuple[datetime, datetime]]
"""The `[begin, end)` ranges of the units that an obstacle protects."""


@dataclass(frozen=True, slots=True)
class DataSubject:
    """The person whose data is to be erased. `name` is their ID, which `repr` omits.

    When an erasure is applied again, it covers only rows dated up to `until` or at one of the times in `later`. If only
    some `known_ids` were recognized, but not the name, `name` holds the name's keyed hash.
    """

    name: str = field(repr=False)
    until: datetime | None = None
    later: frozenset[datetime] = frozenset()
    known_ids: frozenset[TypedId] | None = field(default=None, compare=False, repr=False)

    @property
    def ids(self) -> frozenset[TypedId]:
        """The IDs under which the person's rows are stored. By default, the name in each type that accepts it."""
        return derive_ids(self.name) if self.known_ids is None else self.known_ids

    def ids_in(self, *spaces: str) -> list[str]:
        """List, as text, the person's IDs of the given kinds ("spaces"), such as UUID or text."""
        return sorted({text for space, text in self.ids if space in spaces})

    def with_ids(self, space: str, texts: Iterable[str]) -> DataSubject:
        """Return the same person with more IDs."""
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
        """Whether the collation of any subject column compares this person's ID case-insensitively."""
        spellings = {text for space, text in self.ids if space.startswith(COLLATED_PREFIX)}
        return self.name.swapcase() in spellings - {self.name}

    def covers(self, at: datetime | None) -> bool:
        """Return whether the person's row with this time is to be erased."""
        return self.until is None or at is None or at <= self.until or at in self.later

    @property
    def has_short_name(self) -> bool:
        """Whether the name is short enough to occur by chance. It then matches only as a whole value."""
        return len(self.name.encode()) <= SHORT_NAME_BYTES_MAX

    def is_mentioned_in(self, value: str | bytes | mmap) -> bool:
        """Return whether a value contains the name as a whole word: `user_12` is not in `user_123`.

        A short name must be the whole value or in quotes, as in JSON.
        """
        data = value.encode() if isinstance(value, str) else value
        name = self.name.encode()
        if self.has_short_name:
            return data[: len(name) + 1] == name or data.find(b'"' + name + b'"', 0) >= 0
        # The pattern begins with the name, because `re` finds a literal prefix 30 times as fast as a lookbehind.
        literal = re.escape(name)
        return re.search(literal + rb"(?<!\w" + literal + rb")(?!\w)", data) is not None


KeyedRow = tuple[DataSubject, str, datetime | None]
"""A row's person, the canonical text of its key, and its time."""


def number_ids(people: Sequence[DataSubject], *spaces: str) -> dict[str, int]:
    """Map each ID of the given kinds, as text, to the index of its person in `people`."""
    return {text: number for number, person in enumerate(people) for text in person.ids_in(*spaces)}


@dataclass(frozen=True, slots=True)
class RunningErasure:
    """A running erasure. `follows` is the id of the person's first erasure, or None if this is the first."""

    request: ErasureRequest
    follows: int | None

    @property
    def erasure_id(self) -> int:
        """The id of its row in tiering.erasure."""
        return self.request.erasure_id


RunningErasures = Mapping[DataSubject, RunningErasure]


@dataclass(frozen=True, slots=True)
class PersonRows:
    """The person's rows in one location.

    Attributes:
        store: "hot", "warm", "lake", "documents" or "redis".
        place: `schema.table`, `s3://bucket/key`, a collection or a key prefix.
        counts: the start of a unit → its number of rows. None is the key for rows outside any unit.
        column: the name of the column by which they were found.
    """

    store: str
    place: str
    dataset: str
    counts: Mapping[datetime | None, int]
    person: DataSubject
    column: str = ""

    @property
    def row_count(self) -> int:
        """The total over all units."""
        return sum(self.counts.values())


@dataclass(frozen=True, slots=True)
class ErasureObstacle:
    """Why one unit's rows in one location cannot be erased yet. `until` is None if there is no end date."""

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
    """A place that an erasure could not reach: a dataset, a lake object that cannot be read, Redis, or another region.

    Attributes:
        store: "dataset", "lake", "redis" or "region".
        until: a date or a condition.
    """

    store: str
    place: str
    text: str
    until: str


UNTIL_QUERIED = "`tiering query` can read it, and the erasure is repeated"
"""The `until` text for a dataset whose verification query failed.

`tiering reconcile` cannot resolve this, because it does not know the ID to query for.
"""


UNTIL_REPEATED = "that is resolved, and the erasure is repeated"
"""The `until` text for copied documents that could not be read. `tiering reconcile` cannot resolve this either."""


def soft_delete_limits(url: str, bucket: str) -> list[str]:
    """Return a caveat for the certificate if the storage provider keeps deleted objects by default.

    The S3 API reveals neither this soft-delete setting nor the objects that it keeps.
    """
    # Source: https://cloud.google.com/storage/docs/soft-delete
    if not (urlsplit(url).hostname or "").endswith(".googleapis.com"):
        return []
    return [f"the files deleted from {bucket}, which Google Cloud Storage's soft delete keeps for 7 days by default"]


def parse_unit_begin(key: str) -> datetime | None:
    """Return the start of the unit that a lake object's key names; None for a compacted file or any other key."""
    match = _UNIT_KEY.search(key)
    try:
        return match and datetime.strptime(match[1] + (match[2] or "00"), "%Y%m%d%H").replace(tzinfo=UTC)
    except ValueError:
        return None


class ErasureRefused(PermanentError):
    """A legal hold or object lock blocks the erasure, and nothing was changed.

    Attributes:
        obstacles: those of all people.
        obstacles_by_person: the same, for each person of the run in order.
    """

    obstacles: tuple[ErasureObstacle, ...] = ()
    obstacles_by_person: Sequence[tuple[ErasureObstacle, ...]] = ()


def refusal_error(obstacles_by_person: Sequence[tuple[ErasureObstacle, ...]]) -> ErasureRefused:
    """Create the error that lists every obstacle."""
    hint = "Lift the holds, wait for the locks to expire, or erase everything else now with --except-locked."
    obstacles = tuple(chain.from_iterable(obstacles_by_person))
    subject = "the person" if len(obstacles_by_person) == 1 else "the people"
    error = ErasureRefused("erase", subject, "; ".join(map(str, obstacles)), hint)
    error.obstacles = obstacles
    error.obstacles_by_person = obstacles_by_person
    return error


def describe_store(store: str, *, is_one_database: bool) -> str:
    """Return a store's display name: `postgresql` instead of `warm` if one database serves both tiers.

    Records and JSON output always call that database `warm`.
    """
    return "postgresql" if store == "warm" and is_one_database else store


def certificate_text(certificate: Mapping[str, Any], *, is_one_database: bool = False) -> str:
    """Render a certificate as text."""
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
