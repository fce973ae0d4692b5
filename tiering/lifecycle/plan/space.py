"""Estimate what moves cost in disk space and WAL, and decide which of them fit into the policy's budgets."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tiering.lifecycle.plan.estimates import DEFAULT_SIZE_RATIOS
from tiering.lifecycle.plan.in_place import Route
from tiering.model import Dataset, Move, Transition
from tiering.model.space import OPLOG_ENTRY_BYTES, SpaceBudget, SpaceCost
from tiering.model.text import format_bytes

WAL_RECORD_BYTES = 82
"""The WAL overhead of moving one row: its DELETE record, and its INSERT record without the row's data."""

CHUNK_INDEX_SHARE = 2
"""The size of a TimescaleDB chunk's indexes, as a multiple of the size of its key index.

A chunk also has an index on the time column, and both indexes are filled out of order.
"""

COMPRESSED_IMAGE_SHARE = 0.3
"""The typical size of a full-page image with `wal_compression`, as a fraction of its uncompressed size."""


@dataclass(frozen=True, slots=True)
class RowSizes:
    """The mean size of a row in each kind of storage, from a sample or from earlier moves. Zero means unknown.

    Attributes:
        table_bytes, key_bytes: The size in a new PostgreSQL table, and in the index on its key.
        lake_bytes: The size in a Parquet file. Each file also has an overhead of `file_bytes`.
        child_bytes: The size of the child rows that are moved together with the row.
    """

    table_bytes: float = 0.0
    key_bytes: float = 0.0
    lake_bytes: float = 0.0
    file_bytes: int = 0
    child_bytes: float = 0.0


@dataclass(frozen=True, slots=True)
class CopyProfile:
    """How often a dataset's moves copy each row and how they delete it, for estimating disk and WAL use.

    Attributes:
        hot_copies, export_copies: How often a row is written to a database when it leaves the hot and the warm tier.
        deletes_rows: Whether rows are removed with DELETE, which also logs an image of each page.
        decompresses: Whether a DELETE first has to decompress TimescaleDB chunks into their table and indexes.
        saves_file: Whether a second copy of the Parquet file is written to the database.
    """

    hot_copies: int = 0
    export_copies: int = 0
    deletes_rows: bool = False
    writes_wal: bool = False
    compresses_wal: bool = False
    writes_oplog: bool = False
    decompresses: bool = False
    saves_file: bool = False

    def for_route(self, route: Route | None) -> CopyProfile:
        """Return the profile of a move on this route. An export in place saves its file instead of copying rows."""
        return replace(self, hot_copies=0, saves_file=True) if route is Route.IN_PLACE else self


def estimate_rows(profile: CopyProfile, sizes: RowSizes, row_count: float, size_bytes: float) -> SpaceCost:
    """Estimate the disk space, WAL and S3 space needed to move hot rows into one Parquet file.

    `size_bytes` is used instead of `sizes` where those are unknown.
    """
    table_bytes = row_count * sizes.table_bytes or size_bytes
    key_bytes = row_count * sizes.key_bytes
    child_bytes = row_count * sizes.child_bytes
    # Child rows wait in their late table, from which their own move takes them by another DELETE.
    copied_bytes = profile.hot_copies * (table_bytes + child_bytes) + child_bytes
    image_share = COMPRESSED_IMAGE_SHARE if profile.compresses_wal else 1.0
    wal_bytes = copied_bytes + profile.hot_copies * key_bytes * (1 + image_share) / 2  # keys compress poorly
    if profile.deletes_rows:
        wal_bytes += row_count * WAL_RECORD_BYTES + (table_bytes + child_bytes) * image_share
    if profile.decompresses:
        decompressed_bytes = table_bytes + CHUNK_INDEX_SHARE * key_bytes
        copied_bytes += decompressed_bytes
        wal_bytes += decompressed_bytes
    if profile.writes_oplog:
        wal_bytes = estimate_oplog(profile.hot_copies, row_count, table_bytes)
    lake_bytes = row_count * sizes.lake_bytes or size_bytes * DEFAULT_SIZE_RATIOS[Transition.WARM_TO_COLD]
    if profile.saves_file:
        copied_bytes += lake_bytes
        wal_bytes += lake_bytes
    return SpaceCost(
        round(copied_bytes + profile.hot_copies * key_bytes),
        round(wal_bytes) if profile.writes_wal or profile.writes_oplog else 0,
        round(lake_bytes + sizes.file_bytes) if row_count else 0,
    )


def with_single_copy(cost: SpaceCost, size_bytes: int) -> SpaceCost:
    """Adjust a cost estimate for a move whose only database write is one copy of `size_bytes`."""
    return replace(cost, extra_bytes=size_bytes, wal_bytes=size_bytes)


def estimate_oplog(copies: int, count: float, size_bytes: float) -> int:
    """Estimate the oplog of inserting documents into `copies` collections, and deleting them from their source."""
    return round(copies * size_bytes + (copies + 1) * count * OPLOG_ENTRY_BYTES)


def estimate_loaded_bytes(lake_bytes: int) -> int:
    """Estimate how much database space the rows of a Parquet file need, from the file's size alone."""
    return round(lake_bytes / DEFAULT_SIZE_RATIOS[Transition.WARM_TO_COLD])


def is_export(dataset: Dataset, move: Move) -> bool:
    """Return whether a move's rows end up on S3, either directly or later in the same run."""
    is_passing = move.transition is Transition.HOT_TO_WARM and dataset.policy.skips_warm
    return is_passing or move.transition is Transition.WARM_TO_COLD


def estimate_move(
    dataset: Dataset, profile: CopyProfile, sizes: RowSizes, move: Move, cold_count: int = 0, warm_count: int = 0
) -> SpaceCost:
    """Estimate the disk space, WAL and S3 space that one move needs.

    `cold_count` is the number of rows that are already on S3, which a merge does not load into a database.

    If a second move must follow, as for child rows or a policy without a warm tier, the first move is charged for both.
    The second move then never waits for space that only its own completion could free.
    """
    rows = estimate_rows(profile, sizes, move.row_count, move.size_bytes)
    extra_bytes = wal_bytes = 0
    if move.transition is Transition.HOT_TO_WARM and not dataset.parent:
        extra_bytes = rows.extra_bytes
        wal_bytes = rows.wal_bytes
        if dataset.policy.skips_warm:
            extra_bytes += profile.export_copies * move.size_bytes
    elif move.transition is Transition.WARM_TO_COLD and not dataset.policy.skips_warm:
        extra_bytes = profile.export_copies * move.size_bytes
    elif move.transition is Transition.MERGE and not dataset.parent and cold_count:
        row_bytes = sizes.table_bytes or estimate_loaded_bytes(move.size_bytes) / cold_count
        extra_bytes = wal_bytes = round(max(1, move.row_count - cold_count) * row_bytes)
    elif move.transition is Transition.MERGE and not dataset.parent:
        extra_bytes = wal_bytes = max(move.size_bytes, round(move.row_count * sizes.table_bytes))
    elif move.transition is Transition.COMPRESS:
        extra_bytes = wal_bytes = round(move.size_bytes * DEFAULT_SIZE_RATIOS[Transition.COMPRESS])
    lake_bytes = rows.lake_bytes if is_export(dataset, move) else 0
    if profile.writes_oplog:
        return SpaceCost(extra_bytes, _estimate_move_oplog(profile, sizes, move, cold_count, warm_count), lake_bytes)
    return SpaceCost(extra_bytes, wal_bytes if profile.writes_wal else 0, lake_bytes)


def _estimate_move_oplog(profile: CopyProfile, sizes: RowSizes, move: Move, cold_count: int, warm_count: int) -> int:
    if move.transition is Transition.MERGE:
        # Only the late documents are written: to the trash, and to the warm collection unless the unit is cold.
        late_count = max(1, move.row_count - cold_count - warm_count)
        return estimate_oplog(1 if cold_count else 2, late_count, late_count * sizes.table_bytes)
    if move.transition is Transition.HOT_TO_WARM:
        return estimate_oplog(profile.hot_copies, move.row_count, move.size_bytes)
    return estimate_oplog(1, move.row_count, move.size_bytes) if move.transition is Transition.WARM_TO_COLD else 0


@dataclass(frozen=True, slots=True)
class OplogLimit:
    """How much oplog moves may write while one of its readers is not keeping up, and why."""

    size_bytes: int
    reason: str


@dataclass(frozen=True, slots=True)
class BudgetUse:
    """How much of the disk space and WAL allowance for moves is in use.

    Attributes:
        wal_reader, wal_bytes: The archive or replica that is furthest behind, if any, and its lag in bytes.
        begun: The start of each time range whose move has begun. Such a move continues, because only finishing frees
            space.
    """

    disk_bytes: int = 0
    wal_reader: str = ""
    wal_bytes: int = 0
    begun: Collection[datetime] = ()
    oplog_limit: OplogLimit | None = None


@dataclass(frozen=True, slots=True)
class Admission:
    """The moves that fit into the budgets now, and the reason why the others must wait.

    `is_oversized` means that a single move exceeds the whole disk budget.
    """

    moves: tuple[Move, ...]
    reason: str = ""
    is_oversized: bool = False


def admit_moves(costs: Mapping[Move, SpaceCost], budget: SpaceBudget, use: BudgetUse) -> Admission:
    """Select the moves that may begin, in order, until the disk or WAL budget is used up.

    A waiting move holds back later moves that need space, unless it is too large ever to fit.
    """
    moves: list[Move] = []
    oversized: list[Move] = []
    disk_bytes = use.disk_bytes
    wal_bytes = use.wal_bytes
    reason = ""
    for move, cost in costs.items():
        if move.unit.begin in use.begun or not (cost.extra_bytes or cost.wal_bytes):
            moves.append(move)
        elif budget.disk_bytes is not None and cost.extra_bytes > budget.disk_bytes:
            oversized.append(move)
        elif reason:
            # An older move is waiting, and smaller ones must not keep taking the space that it needs.
            continue
        elif budget.disk_bytes is not None and cost.extra_bytes and disk_bytes + cost.extra_bytes > budget.disk_bytes:
            reason = (
                f"{move.unit.name} needs {format_bytes(cost.extra_bytes)}, and other copies take "
                f"{format_bytes(disk_bytes)} of `sweep.disk_budget` ({format_bytes(budget.disk_bytes)}). The "
                "cleanup deletes those copies after their undo window. To list them, run `tiering sweep "
                "--dry-run`"
            )
        elif budget.wal_bytes is not None and use.wal_reader and wal_bytes >= budget.wal_bytes:
            reason = (
                f"{use.wal_reader} is {format_bytes(use.wal_bytes)} of WAL behind, and `sweep.wal_budget` is "
                f"{format_bytes(budget.wal_bytes)}. Check that it is receiving WAL, or raise the budget if the disk "
                "and `max_slot_wal_keep_size` allow"
            )
        elif use.oplog_limit and wal_bytes + cost.wal_bytes > use.oplog_limit.size_bytes:
            # Its writes would wait after the commit, and keep deletes and erasures waiting too.
            reason = f"{move.unit.name} writes {format_bytes(cost.wal_bytes)} of oplog, and {use.oplog_limit.reason}"
        else:
            moves.append(move)
            disk_bytes += cost.extra_bytes
            wal_bytes += cost.wal_bytes
    if oversized:
        reason = _oversize_reason(oversized, costs)
    return Admission(tuple(moves), reason, bool(oversized))


def _oversize_reason(moves: Sequence[Move], costs: Mapping[Move, SpaceCost]) -> str:
    largest = max(moves, key=lambda move: costs[move].extra_bytes)
    size = format_bytes(costs[largest].extra_bytes)
    return (
        f"{largest.unit.name} alone needs {size}, more than `sweep.disk_budget`. If the disk has the space, raise "
        "that limit in the policy file"
    )
