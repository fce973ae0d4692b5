"""The recorded history of a time range: one version for each change of where or what its moved rows are.

docs/decisions/0086-unit-versions.md explains the design.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any


class Cause(StrEnum):
    """What created a version of a time range."""

    BASELINE = "baseline"
    """A state with which the recorded history begins, or that somebody wrote into the ledger. Its cause is unknown."""
    MOVE = "move"
    """Rows left the hot tier for the first time."""
    APPEND = "append"
    """A merge added rows, and replaced none."""
    MERGE = "merge"
    DELETE = "delete"
    UPDATE = "update"
    CONVERT = "convert"
    REOPEN = "reopen"
    EXPIRE = "expire"
    UNTIER = "untier"
    REPLACE = "replace"
    """A reconciliation put a copy with other rows into use."""
    UNDO = "undo"
    STORE = "store"
    """The same rows are stored in another place or form."""
    ERASE = "erase"
    RECOUNT = "recount"
    UNDO_DELETE = "undo-delete"
    """Deleted rows returned to the hot tier. The moved copy still lacks them."""
    CONFIRM = "confirm"
    """A reconciliation kept the copy, and so ended any other history of the time range."""
    LOSS = "loss"
    """A reconciliation went on without rows that it could not find."""


INTAKES = frozenset({Cause.MOVE, Cause.APPEND, Cause.MERGE})
"""The causes that take rows out of the hot tier."""

CORRECTIONS = frozenset({Cause.DELETE, Cause.UPDATE, Cause.CONVERT, Cause.REOPEN})
"""The causes that remove or change moved rows, so that an older copy would bring their old values back."""

# An erasure counts as no change, because every reconciliation applies it again.
_SAME_ROWS = frozenset({Cause.STORE, Cause.ERASE, Cause.RECOUNT, Cause.UNDO_DELETE, Cause.CONFIRM})


class Place(StrEnum):
    """Where the moved rows of a version are, or why it has none."""

    WARM = "warm"
    COLD = "cold"
    HOT = "hot"
    EXPIRED = "expired"
    EMPTY = "empty"
    """All moved rows were removed on purpose."""

    @property
    def has_rows(self) -> bool:
        """Whether a version in this place has a warm or cold copy."""
        return self in (Place.WARM, Place.COLD)


@dataclass(frozen=True, slots=True)
class Change:
    """What the writer of a version says about it. The other attributes of the version come from the ledger.

    Attributes:
        added_count: For a merge, the number of rows that it took from the hot tier.
        hot_mark, undone_move_ids, returned_move_ids, child_rows: See `Version`.
    """

    cause: Cause
    move_id: int = 0
    added_count: int | None = None
    hot_mark: int = 0
    undone_move_ids: tuple[int, ...] = ()
    returned_move_ids: tuple[int, ...] = ()
    child_rows: tuple[tuple[str, int], ...] = ()


ERASURE = Change(Cause.ERASE)


@dataclass(frozen=True, slots=True)
class Version:
    """One state of a time range. One row of `tiering.unit_version`.

    Attributes:
        token: A random ID, which stays unique although a restored ledger issues the same numbers again.
        parent: The token of the version before, or empty for the first.
        key: The key of the Parquet file in the bucket, or empty.
        move_id: The move that created the version. For a baseline, the last move that changed the rows.
        term: How often the buckets had been taken over. Each failover starts a new term.
        mark_number: The newest high-water mark at the commit. A store with a later mark has seen this version.
        hot_mark: If rows were given to a separate hot database, the first mark at which it had them. Otherwise 0.
        undone_move_ids: The moves whose effect this version takes back.
        returned_move_ids: The moves whose saved rows this version put back into the hot tier.
        checksum: `Fingerprint.checksum` of the rows in the Parquet file, or empty.
        child_rows: How many rows of each child dataset left their table with this version's rows, and move after them.
    """

    token: str
    parent: str
    dataset: str
    begin: datetime
    end: datetime
    cause: Cause
    place: Place
    key: str = ""
    generation: int = 1
    row_count: int = 0
    move_id: int = 0
    term: int = 0
    mark_number: int = 0
    number: int = 0
    hot_mark: int = 0
    undone_move_ids: tuple[int, ...] = ()
    returned_move_ids: tuple[int, ...] = ()
    checksum: str = ""
    child_rows: tuple[tuple[str, int], ...] = ()

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Version:
        """Parse a version as the ledger, the bucket and the high-water marks store it."""
        document = {"checksum": "", "child_rows": {}, **document}
        values = {name: document[name] for name in cls.__slots__}
        values["child_rows"] = tuple(dict(values["child_rows"]).items())
        for name in ("begin", "end"):
            values[name] = datetime.fromisoformat(values[name]).replace(tzinfo=UTC)
        for name in ("undone_move_ids", "returned_move_ids"):
            values[name] = tuple(values[name])
        values.update(cause=Cause(values["cause"]), place=Place(values["place"]))
        return cls(**values)

    @property
    def order(self) -> tuple[int, int, int]:
        """A sort key that is greater for later versions, also across restores and failovers."""
        return self.term, self.mark_number, self.number

    @property
    def step_id(self) -> str:
        """Identifies the change. A ledger from an old backup gets its own baseline, which can equal another one."""
        if self.cause is Cause.BASELINE and self.move_id:
            return f"{self.move_id}/{self.generation}"
        return self.token


class RangeHistory:
    """The known versions of one time range. After a restore they form a tree, and parts of it may be missing."""

    def __init__(self, versions: Iterable[Version]) -> None:
        self.versions = sorted({version.token: version for version in versions}.values(), key=lambda v: v.order)
        self._by_token = {version.token: version for version in self.versions}
        self._steps: dict[str, tuple[Version, ...]] = {}
        # A parent sorts before its children.
        for version in self.versions:
            self._steps[version.token] = self._steps_after(version)

    def chain(self, version: Version | None) -> list[Version]:
        """List a version and its known ancestors, oldest first."""
        chain = []
        while version:
            chain.append(version)
            version = self._by_token.get(version.parent)
        return chain[::-1]

    def steps(self, version: Version | None) -> tuple[Version, ...]:
        """Return the changes that made a version's rows, oldest first. Those that were undone are left out."""
        return self._steps[version.token] if version else ()

    def steps_between(self, earlier: Version | None, later: Version | None) -> tuple[Version, ...] | None:
        """Return the changes that lead from one version's rows to another's, or None if no changes do."""
        first_ids = [step.step_id for step in self.steps(earlier)]
        steps = self.steps(later)
        if [step.step_id for step in steps[: len(first_ids)]] != first_ids:
            return None
        return steps[len(first_ids) :]

    def has_same_rows(self, first: Version | None, second: Version | None) -> bool:
        """Return whether two versions differ at most in their storage and in erased rows."""
        return self.steps_between(first, second) == ()

    def has_only_more_rows(self, earlier: Version, later: Version) -> bool:
        """Return whether `later` has every row of `earlier` unchanged, apart from erased rows."""
        steps = self.steps_between(earlier, later)
        return steps is not None and all(step.cause is Cause.APPEND for step in steps)

    def is_unexplained(self, version: Version) -> bool:
        """Return whether it is not recorded how a version came about."""
        return version.cause is Cause.BASELINE or (bool(version.parent) and version.parent not in self._by_token)

    def _steps_after(self, version: Version) -> tuple[Version, ...]:
        if self.is_unexplained(version):
            return (version,)
        steps = self._steps.get(version.parent, ())
        if version.cause in _SAME_ROWS:
            return steps
        if version.cause is not Cause.UNDO:
            return (*steps, version)
        explained_ids = {earlier.move_id for earlier in self.chain(version)[:-1] if not self.is_unexplained(earlier)}
        baseline_ids = {step.move_id for step in steps if self.is_unexplained(step)}
        if not explained_ids - baseline_ids >= set(version.undone_move_ids):
            return (*steps, version)  # the undo went back to a state that is not recorded
        return tuple(step for step in steps if step.move_id not in version.undone_move_ids)
