"""Find where each time range of a dataset is stored, and plan the moves that are due. This module only reads.

It is separate from api.py so that planning does not import the code that runs moves.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from tiering import errors
from tiering.context import select_families
from tiering.lifecycle import files
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.documents import locations
from tiering.lifecycle.documents.times import suggest_format
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.plan.grid import find_overlaps
from tiering.lifecycle.plan.moves import LateRows, hold_back_expiries, plan_moves
from tiering.lifecycle.plan.placement import ActivePins, index_active_pins
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.lifecycle.planning.expiry_time import read_expiry_reference
from tiering.lifecycle.planning.hot_survey import PARTITIONS_AT_ONCE, HotSurvey, query_existing_tables, survey_hot_table
from tiering.lifecycle.planning.row_survey import (
    count_undated_rows,
)
from tiering.lifecycle.planning.table_search import confirm_time_reached, read_estimate
from tiering.lifecycle.planning.waiting_survey import WaitingCounts, divide_documents, divide_table_rows
from tiering.lifecycle.schema.dropped_tables import describe_drop, find_dropped_relative, is_dropped
from tiering.lifecycle.schema.table_layout import table_layout_of
from tiering.model import Dataset, Form, Plan, Reason, Residence, State, Tier, Transition, Unit
from tiering.model.kinds import select_by_kind
from tiering.model.table_time import time_axis
from tiering.model.text import plural
from tiering.policy.spans import due_time, overlaps_any
from tiering.stores.ledger import catalogue as backup_rows
from tiering.stores.ledger.kept_ranges import kept_ranges
from tiering.stores.ledger.placement import list_pins
from tiering.stores.ledger.read_copies import read_copy_expiries
from tiering.stores.ledger.records import OPEN_STATES, MoveRecord, UnitRecord
from tiering.stores.ledger.survey import (
    estimate_row_counts,
    lease_owners,
    list_unit_records,
)
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.hypertables.jobs import list_aggregates
from tiering.stores.postgres.owner_partitions import is_hypertable

_STAYS_HOT = "; such data never ages and stays hot"


def require_dataset(stores: Stores, name: str) -> Dataset:
    """Return a dataset of the policy file, or raise BadArgument listing the known ones."""
    dataset = stores.policies.dataset(name)
    if dataset is None:
        known_names = ", ".join(d.name for d in stores.policies.datasets)
        raise errors.BadArgument(
            "find dataset",
            name,
            "this dataset is not in the policy file",
            f"Check the name. Known datasets: {known_names}.",
        )
    return dataset


def survey_dataset(
    stores: Stores, dataset: Dataset, *, is_routine: bool = False, now: datetime | None = None
) -> tuple[list[Residence], datetime | None]:
    """Return where each time range of a dataset is stored, and the time of the dataset's newest row.

    The hot tier is read before Tiering's metadata, so a range that moves in between is found at its new location.

    With `is_routine`, no large table is scanned, and row counts are estimated. If the time column has no B-tree index,
    the newest row and the list of ranges are estimated too (see table_search.py). The rows that wait for `move_when`
    are counted in the ranges that are old enough to move at `now`, by default the current time.
    """
    return surveyor_of(stores, dataset).locate_units(is_routine, now or datetime.now(UTC))


def list_remaining_units(stores: Stores, dataset: Dataset) -> list[Residence]:
    """List the time ranges of a dataset that still have rows in any tier, leaving out expired ones."""
    residences, _ = survey_dataset(stores, dataset)
    return [home for home in residences if home.tier is not Tier.EXPIRED or home.late_count or home.waiting_count]


def surveyor_of(stores: Stores, dataset: Dataset) -> DatasetSurveyor:
    """Return the object that finds where a dataset's time ranges are stored, for a table, a collection or files."""
    surveyor_class: type[DatasetSurveyor] = select_by_kind(
        dataset, table=_TableSurveyor, documents=_DocumentSurveyor, files=DatasetSurveyor
    )
    return surveyor_class(stores, dataset)


@dataclass(frozen=True)
class DatasetSurveyor:
    """Finds where a dataset's time ranges are stored, and explains rows that cannot move. This base class handles
    files.
    """

    stores: Stores
    dataset: Dataset

    def locate_units(self, is_routine: bool, now: datetime) -> tuple[list[Residence], datetime | None]:
        """Return where each time range of the dataset is stored, and the time of the newest row."""
        return files.survey_files(self.stores, self.dataset)

    def recount_hot_units(self, residences: Sequence[Residence]) -> list[Residence]:
        """Refresh the row counts of hot time ranges that came from table statistics, which are outdated after a bulk
        load.
        """
        return list(residences)

    def explain_undated(self) -> tuple[Reason, ...]:
        """Return a note on the rows that have no valid time, and so are never moved."""
        return ()

    def explain_unmovable(self) -> tuple[Reason, ...]:
        """Return the reasons why rows with a valid time can never be moved."""
        return ()


class _TableSurveyor(DatasetSurveyor):
    def locate_units(self, is_routine: bool, now: datetime) -> tuple[list[Residence], datetime | None]:
        require_definition(self.stores, self.dataset)
        hot_survey = survey_hot_table(self.stores, self.dataset, is_routine=is_routine)
        hot_survey, waiting = divide_table_rows(self.stores, self.dataset, hot_survey, now)
        residences, newest = _join_ledger(self.stores, self.dataset, hot_survey, waiting, finds_doubled=True)
        if dropped := find_dropped_relative(self.stores, self.dataset):
            return [replace(residence, dropped_table=dropped.hot_table) for residence in residences], None
        return residences, newest

    def recount_hot_units(self, residences: Sequence[Residence]) -> list[Residence]:
        with self.stores.hot.transaction("survey", self.dataset.name, read_only=True) as connection:
            partitions = {
                partition.name
                for partition in tables.list_hot_and_sealed(connection, self.dataset)
                if partition.is_bounded
            }
        names = [residence.location for residence in residences if residence.location in partitions]
        rows: dict[str, int] = {}
        for start in range(0, len(names), PARTITIONS_AT_ONCE):
            rows |= (
                query_existing_tables(self.stores, names[start : start + PARTITIONS_AT_ONCE], estimate_row_counts) or {}
            )
        return [
            replace(residence, row_count=rows.get(residence.location, residence.row_count)) for residence in residences
        ]

    def explain_undated(self) -> tuple[Reason, ...]:
        if is_dropped(self.stores, self.dataset):
            return ()
        with self.stores.hot.transaction("count", self.dataset.name, read_only=True) as connection:
            if estimate := read_estimate(self.stores, connection, self.dataset):
                count = estimate.record.undated_count if estimate.record else 0
            else:
                count = count_undated_rows(connection, self.dataset)
        text = f"{plural(count, 'row')} {time_axis(self.dataset).describe_undated(self.dataset)}"
        return (Reason("undated", text + _STAYS_HOT),) if count else ()

    def explain_unmovable(self) -> tuple[Reason, ...]:
        if dropped := find_dropped_relative(self.stores, self.dataset):
            return (Reason("dropped", ". ".join(describe_drop(dropped))),)
        with self.stores.hot.transaction("count", self.dataset.name, read_only=True) as connection:
            return table_layout_of(connection, self.dataset).explain_unmovable(connection)


class _DocumentSurveyor(DatasetSurveyor):
    def locate_units(self, is_routine: bool, now: datetime) -> tuple[list[Residence], datetime | None]:
        require_definition(self.stores, self.dataset)
        hot_survey = locations.survey_hot(self.stores, self.dataset, is_routine=is_routine)
        return _join_ledger(self.stores, self.dataset, *divide_documents(self.stores, self.dataset, hot_survey, now))

    def explain_undated(self) -> tuple[Reason, ...]:
        hot = locations.hot_collection(self.stores, self.dataset)
        if not (count := hot.documents.count_undated(hot.collection, hot.time_field)):
            return ()
        text = f"{plural(count, 'document')} without a date from year 1 to 9999 in {hot.time_field.name}"
        text += _STAYS_HOT
        if advice := suggest_format(self.stores, self.dataset):
            text += f". {advice.removesuffix('.')}"
        return (Reason("undated", text),)


def _join_ledger(
    stores: Stores, dataset: Dataset, hot_survey: HotSurvey, waiting: WaitingCounts, *, finds_doubled: bool = False
) -> tuple[list[Residence], datetime | None]:
    """Combine the time ranges found in the hot tier with the recorded moved ranges, unfinished moves and legal holds.

    With `finds_doubled`, hot ranges that overlap another range are flagged.
    """
    hot, late_counts, newest = hot_survey
    late = {unit.begin: count for unit, count in late_counts}
    open_moves = {move.unit.begin: move for move in stores.ledger.moves(dataset.name, OPEN_STATES)}
    holds = read_holds(stores, dataset)
    with stores.warm.transaction("survey", dataset.name, read_only=True) as connection:
        records = list_unit_records(connection, dataset.name)
        leases = lease_owners(connection, dataset.name) if open_moves else {}
        copies = read_copy_expiries(connection, dataset.name)
        kept = kept_ranges(connection, dataset.root.name)
        backup_times = backup_rows.newest_backup_times(connection) if dataset.wait_for_backup else {}
    if any(record.tier is Tier.EXPIRED and record.unit.begin in late for record in records):
        # The location of an expired unit is that of its trash, as long as there is any.
        trash_locations = {item.begin: item.location for item in stores.ledger.trash(dataset.name) if item.move_id}
        records = [r if r.location else replace(r, location=trash_locations.get(r.unit.begin, "")) for r in records]
    # Rows that arrive before their unit's partition exists are in the late partition, but are still hot.
    location = f"hot.{dataset.name}_late"
    by_begin = {unit.begin: Residence(unit, Tier.HOT, location, row_count=count) for unit, count in late_counts}
    by_begin |= {r.unit.begin: r for r in hot} | {
        record.unit.begin: _residence_from_record(record) for record in records
    }
    lacks_partition = any(residence.location == location for residence in by_begin.values())
    placed_units = [residence.unit for residence in by_begin.values() if residence.location != location]
    taken_units = _with_empty_partitions(stores, dataset, placed_units) if lacks_partition else []
    overlap_names = _find_overlapping_units(dataset, placed_units) if finds_doubled else {}
    residences = []
    for begin, residence in sorted(by_begin.items()):
        move = open_moves.get(begin)
        facts: dict[str, Any] = {
            "late_count": 0 if residence.tier is Tier.HOT else late.get(begin, 0),
            "waiting_count": waiting.get(begin, 0),
            "move_state": move.state if move else None,
            "move_transition": move.transition if move else None,
            "quarantine": move.problem if move and move.state is State.QUARANTINED else "",
            "hold": holds.reason_for(residence.unit) or "",
            "lease_owner": leases.get(move.move_id, "") if move else "",
            "is_kept": overlaps_any(begin, residence.unit.end, kept),
            "rehydrated_until": copies.get(begin),
            "overlaps": _first_overlap(residence.unit, taken_units) if residence.location == location else "",
            "backed_up_at": files.backed_up_at(dataset, residence.tier, backup_times),
        }
        if residence.tier is Tier.HOT and begin in overlap_names:
            facts["overlaps"] = overlap_names[begin]
        residences.append(replace(residence, **facts) if any(facts.values()) else residence)
    if newest is None and records:
        newest = max(record.unit.end for record in records)
    return [_with_open_merge(r, open_moves.get(r.unit.begin)) for r in residences], newest


def _find_overlapping_units(dataset: Dataset, units: Sequence[Unit]) -> dict[datetime, str]:
    """Map the start of each time range that overlaps another range to the name of that other range."""
    pairs = list(find_overlaps((unit.begin, unit.end) for unit in units))
    pairs += [(later, earlier) for earlier, later in pairs]
    return {begin: Unit(dataset.name, *other).name for (begin, _), other in pairs}


def _residence_from_record(record: UnitRecord) -> Residence:
    return Residence(
        unit=record.unit,
        tier=record.tier,
        location=record.location,
        is_compressed=record.is_compressed,
        row_count=record.row_count,
        size_bytes=record.size_bytes,
        storage_class=record.storage_class,
        written_at=record.changed_at,
    )


def _with_empty_partitions(stores: Stores, dataset: Dataset, units: Sequence[Unit]) -> list[Unit]:
    """Return `units` plus the time ranges of the empty hot partitions, sorted."""
    with stores.hot.transaction("survey", dataset.name, read_only=True) as connection:
        parts = tables.list_hot_and_sealed(connection, dataset)
    by_begin = {part.begin: Unit(dataset.name, part.begin, part.end) for part in parts if part.begin and part.end}
    return sorted((by_begin | {unit.begin: unit for unit in units}).values())


def _first_overlap(unit: Unit, taken_units: Sequence[Unit]) -> str:
    """Return the name of the first of `taken_units` (sorted and disjoint) that `unit` overlaps, or an empty string."""
    index = bisect_right(taken_units, unit.begin, key=lambda other: other.end)
    # An equal range is the unit's own partition, which another run has just created.
    return (
        taken_units[index].name
        if index < len(taken_units) and taken_units[index].begin < unit.end and taken_units[index] != unit
        else ""
    )


def _with_open_merge(residence: Residence, move: MoveRecord | None) -> Residence:
    # An open merge has already sealed its late rows, but they count as late until it commits.
    if move and move.state is not State.QUARANTINED and move.unit.generation > residence.unit.generation:
        return replace(residence, late_count=max(residence.late_count, 1))
    return residence


def plan_dataset(
    stores: Stores,
    dataset: Dataset,
    now: datetime,
    transitions: Collection[Transition] | None = None,
    late_rows: LateRows = LateRows.WAIT,
    *,
    is_routine: bool = False,
) -> Plan:
    """Read where a dataset's rows are stored, and plan the moves that are due at `now`, optionally only `transitions`.

    With `is_routine`, large tables are estimated instead of scanned.
    """
    dataset = with_age_rule(stores, dataset)
    residences, newest = survey_dataset(stores, dataset, is_routine=is_routine, now=now)
    pins = read_active_pins(stores, dataset, now)
    kinds = transitions or tuple(Transition)
    until = read_expiry_reference(stores, dataset, residences, newest, now)
    plan = plan_moves(dataset, residences, newest, now, kinds, pins, late_rows, expires_until=until)
    plan = align_with_family(stores, plan, residences, is_preview=late_rows is LateRows.ASSUME_MERGED)
    if is_routine and not _confirm_expiries(stores, dataset, plan):
        return plan_dataset(stores, dataset, now, transitions, late_rows)
    return plan


def _confirm_expiries(stores: Stores, dataset: Dataset, plan: Plan) -> bool:
    """Return whether a row exists that is new enough to make the plan's expiries due.

    The plan measured ages from an estimate of the newest row, which may have been deleted.
    """
    ends = [move.unit.end for move in plan.moves if move.transition is Transition.EXPIRE]
    if not ends or dataset.form is not Form.TABLE or dataset.ages_by_calendar or dataset.policy.retention is None:
        return True
    return confirm_time_reached(stores, dataset.root, due_time(max(ends), dataset.policy.retention))


def list_relatives(stores: Stores, name: str) -> list[Dataset]:
    """List the datasets that are related to this one as parent or child tables, directly or indirectly, parents
    first.
    """
    return [member for member in select_families(stores.policies, [name]) if member.name != name]


def align_with_family(stores: Stores, plan: Plan, residences: Sequence[Residence], *, is_preview: bool = False) -> Plan:
    """Remove from a plan the expiry of each time range whose parent or child rows cannot expire at the same time."""
    if not any(move.transition is Transition.EXPIRE for move in plan.moves):
        return plan
    late_rows = LateRows.ASSUME_MERGED if is_preview else LateRows.WAIT
    relative_plans = []
    for relative in list_relatives(stores, plan.dataset):
        relative_residences, _ = survey_dataset(stores, relative, is_routine=True)
        # One clock for all: without hot rows, each member would measure ages against its own newest unit.
        relative_plan = plan_moves(
            with_age_rule(stores, relative),
            relative_residences,
            plan.expiry_reference,
            plan.now,
            [Transition.EXPIRE],
            late_rows=late_rows,
        )
        relative_plans.append(relative_plan)
    return hold_back_expiries(plan, residences, relative_plans)


def read_active_pins(stores: Stores, dataset: Dataset, now: datetime) -> ActivePins:
    """Read the decisions in force at `now` to move a dataset's data earlier or later than the policy says."""
    pins = list_pins(stores.warm, dataset.name)
    if dataset.table and any(pin.shift_seconds < 0 for pin in pins):
        with stores.hot.transaction("inspect", dataset.table, read_only=True) as connection:
            # A unit that left early would be within reach of a refresh policy that is safe for the policy's age.
            if is_hypertable(connection, dataset.table) and list_aggregates(connection, dataset.table):
                pins = [pin for pin in pins if pin.shift_seconds >= 0]
    return index_active_pins(pins, stores.policies.placement, now)
