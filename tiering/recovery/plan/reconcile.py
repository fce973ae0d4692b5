"""Identify the files and tables found after a restore.

Tiering moves rows in time ranges, which the code calls units. `tiering reconcile` uses these functions to work out
which time range an S3 key or a table name belongs to, and which file of a time range is the newest.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from tiering.model import Dataset, StorageClass, Unit
from tiering.model.trash_name import SHORT_TAG, read_short_tag
from tiering.model.versions import INTAKES, Cause, Version
from tiering.policy.spans import unit_bounds

_SLUG = r"(\d{8}(?:t\d\d)?)"
_KEY = re.compile(rf"lake/[^/]+/year=\d+/(?:month=\d\d/)?{_SLUG}-g(\d+)-([0-9a-f]{{16}})\.parquet")


@dataclass(frozen=True, slots=True)
class LakeObject:
    """A Parquet file on S3 that holds the rows of one time range (a unit).

    Attributes:
        is_unknown: Whether Tiering's metadata has no record of the file, for example because the metadata was restored
            to an earlier time.
        move_id, row_count, columns: Values from the file's footer. They are 0 or empty until the footer has been read.
    """

    unit: Unit
    location: str
    size_bytes: int
    storage_class: StorageClass
    is_unknown: bool
    move_id: int = 0
    row_count: int = 0
    columns: tuple[tuple[int, str, str], ...] = ()

    @property
    def rank(self) -> tuple[int, int, int]:
        """A sort key that orders the Parquet files of one time range from the oldest version to the newest.

        It relies on move IDs never being reused, and on an erasure only removing rows from a file.
        """
        return self.move_id, self.unit.generation, -self.row_count


def unit_of_key(dataset: Dataset, key: str) -> Unit | None:
    """Work out from a Parquet file's S3 key which time range it holds; return None for a compacted or unknown file.

    The key gives only the start of the range, so the length comes from the policy.
    """
    match = _KEY.fullmatch(key)
    return _parse_unit(dataset, match[1], int(match[2])) if match else None


def key_matches_hash(key: str, sha256: str) -> bool:
    """Return whether a Parquet file's SHA-256 matches the abbreviated hash in its S3 key."""
    match = _KEY.fullmatch(key)
    return match is not None and sha256.startswith(match[3])


def parse_hot_trash(dataset: Dataset, table: str, kind: str = "hot") -> tuple[int, Unit] | None:
    """Parse the move ID and the time range from the name of an old table that is kept for undo in `tier_trash`.

    Return None if the table belongs to another dataset, or if its name does not end in `kind`.
    """
    if short_match := re.fullmatch(rf"tier_trash\.{re.escape(dataset.name)}_({SHORT_TAG})_{kind}", table):
        begin, move_id = read_short_tag(short_match[1])
        return move_id, Unit(dataset.name, begin, unit_bounds(begin, dataset.unit)[1])
    match = re.fullmatch(rf"tier_trash\.{re.escape(dataset.name)}_{_SLUG}_m(\d+)_{kind}", table)
    unit = _parse_unit(dataset, match[1], 1) if match else None
    return (int(match[2]), unit) if match and unit else None


def _parse_unit(dataset: Dataset, slug: str, generation: int) -> Unit | None:
    try:
        begin = datetime.strptime(slug, "%Y%m%dt%H" if "t" in slug else "%Y%m%d").replace(tzinfo=UTC)
    except ValueError:
        return None
    return Unit(dataset.name, begin, unit_bounds(begin, dataset.unit)[1], generation)


def latest_first(objects: Iterable[LakeObject]) -> list[LakeObject]:
    """Sort the Parquet files of one time range from the newest version to the oldest."""
    return sorted(objects, key=lambda file: file.rank, reverse=True)


def find_saving_move(versions: Iterable[Version], first_move_id: int, *, is_hot: bool) -> int:
    """Return the ID of the move that saved a time range's documents in a collection which the ledger does not know.

    Moves of several time ranges share such a collection. It is named after the first of them, `first_move_id`, which
    is also the result if no version matches. `is_hot` says whether the documents came from the hot collection.
    """
    causes = INTAKES if is_hot else {Cause.STORE, Cause.APPEND, Cause.MERGE}
    move_ids = [version.move_id for version in versions if version.cause in causes]
    return min((move_id for move_id in move_ids if move_id >= first_move_id), default=first_move_id)


def find_renumbered_column(in_file: Mapping[int, str], in_ledger: Mapping[str, int]) -> str | None:
    """Return a column whose field ID in a Parquet file means a different column in Tiering's metadata, or None.

    A reader would mix up the two columns' values. This happens if the metadata was created anew for a table from which
    a column had been dropped.
    """
    names = {number: name for name, number in in_ledger.items()}
    for number, name in in_file.items():
        # A dropped column whose name was used again is called `<name>_f<id>`.
        if name in in_ledger and names.get(number, name) not in (name, f"{name[:50]}_f{number}"):
            return name
    return None
