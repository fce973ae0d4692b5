"""Handle the time ranges (units) of a dataset that are in the warm or cold tier during `tiering repair`.

This module chooses which of these time ranges the repair must read. A time range that the repair must write to is first
moved back to the hot tier.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.context import select_families
from tiering.lifecycle import list_kept_ranges, list_tiered_units, read_holds, resume_tiering, untier_dataset
from tiering.lifecycle.compliance import read_certified_rewrites, read_erased_objects
from tiering.lifecycle.lake import require_all_readable
from tiering.lifecycle.planning import survey_dataset
from tiering.model import Dataset, Tier, Unit
from tiering.model.versions import RangeHistory
from tiering.policy.spans import overlaps_any
from tiering.repair.comparison import Comparison
from tiering.stores.ledger.kept_ranges import list_ranges_kept_by
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.versions import read_versions
from tiering.stores.opening import Stores

_ACTOR_PREFIX = "repair by "
"""The prefix of the actor in the audit trail when a repair moves time ranges back to the hot tier.

It lets the next repair find the ranges that an interrupted repair has kept hot, and allow them to move again.
"""


def list_stored_units(stores: Stores, dataset: Dataset) -> list[UnitRecord]:
    """List the records of a dataset's time ranges that are in the warm or cold tier."""
    records = stores.ledger.units(dataset.name, fingerprints=False)
    return [record for record in records if record.tier is not Tier.EXPIRED]


def list_expired_units(stores: Stores, dataset: Dataset) -> list[Unit]:
    """List the time ranges that have expired in a dataset, or in its top-level parent if it is a child dataset."""
    records = stores.ledger.units(dataset.root.name, fingerprints=False)
    return [record.unit for record in records if record.tier is Tier.EXPIRED]


def list_changed_units(records: Sequence[UnitRecord], others: Sequence[UnitRecord]) -> list[UnitRecord]:
    """Return the time range records that are new or changed compared with `others`, ignoring storage classes."""
    versions = {(other.unit, other.sha256 or other.changed_at) for other in others}
    return [record for record in records if (record.unit, record.sha256 or record.changed_at) not in versions]


def load_earlier_units(comparison: Comparison, dataset: Dataset, load: Callable[[UnitRecord], None]) -> None:
    """Call `load` for each of the backup's warm and cold time ranges that may differ today, newest first."""
    stores = comparison.stores
    begins = _find_touched_begins(comparison, dataset)
    records = [record for record in list_stored_units(comparison.side, dataset) if record.unit.begin in begins]
    successors = read_erased_objects(stores) if records and dataset.subject else {}
    rewrites = read_certified_rewrites(stores) if successors else {}
    for record in reversed(records):
        key = stores.key(record.location) if record.tier is Tier.COLD else ""
        successor = successors.get(key)
        if successor and successor != rewrites.get(key):
            _check_successor(comparison, record.unit, key, successor)
        try:
            if successor:  # an erasure has replaced the file, by one with the other people's rows
                load(replace(record, location=stores.location(successor), sha256="", size_bytes=0))
            elif successor is None:
                require_all_readable(stores, [record], comparison.now)
                load(record)
        except errors.NotFound as exc:
            comparison.warnings.append(f"The earlier rows of {record.unit.name} are not compared: {exc.cause}.")
            comparison.unchecked.append(record.unit.name)


def _check_successor(comparison: Comparison, unit: Unit, key: str, successor: str) -> None:
    """Report how the file `successor` differs from the file `key`, which an erasure has deleted.

    An erasure records a time range's current file as the successor of all its older files, whatever came in between.
    """
    with comparison.stores.warm.transaction("read the history of", unit.name, read_only=True) as connection:
        history = RangeHistory(read_versions(connection, unit.dataset, [unit.begin])[unit.begin])
    by_key = {version.key: version for version in history.versions}
    earlier = by_key.get(key)
    later = by_key.get(successor)
    if not (earlier and later and history.has_only_more_rows(earlier, later)):
        comparison.warnings.append(
            f"{unit.name} was changed after the time `--to`, and an erasure then deleted its earlier "
            "Parquet file. The repair cannot restore the rows or values that were only in that file."
        )
        comparison.unchecked.append(unit.name)
    elif not history.has_same_rows(earlier, later) and history.versions[-1].key != successor:
        comparison.warnings.append(
            f"Rows were added to {unit.name} after the time `--to`, and an erasure then deleted its earlier Parquet "
            "file. The repair treats the added rows as if they had been there at that time."
        )


def _find_touched_begins(comparison: Comparison, dataset: Dataset) -> set[datetime]:
    """Return the starts of the warm and cold time ranges whose rows may have changed since the backup.

    These are the ranges that were written to after their move, are being moved, or have a new copy. A change in any
    related table counts, because child rows are selected through their parents.
    """
    stores = comparison.stores
    begins: set[datetime] = set()
    for member in select_families(stores.policies, [dataset.name]):
        # Late rows first: a merge in between then shows as another copy.
        residences, _ = survey_dataset(stores, member, is_routine=True)
        begins.update(
            home.unit.begin for home in residences if home.late_count or home.waiting_count or home.move_state
        )
        changed = list_changed_units(list_stored_units(comparison.side, member), list_stored_units(stores, member))
        begins.update(record.unit.begin for record in changed)
    return begins - {unit.begin for unit in list_expired_units(stores, dataset)}


def untier_blocking_units(comparison: Comparison, root: Dataset, now: datetime, actor: str) -> bool:
    """Move the time ranges that the repair has to write to back to the hot tier; return whether there were any.

    This covers the dataset `root` and its child datasets. Ranges under a legal hold stay where they are.
    """
    stores = comparison.stores
    units = [entry.unit for entry in list_tiered_units(stores, root)]
    blocking_units: dict[datetime, Unit] = {}
    for member in root.family:
        blocking_units |= {unit.begin: unit for unit in comparison.find_blocking_units(member, units)}
    holds = read_holds(stores, root)
    kept_ranges = list_kept_ranges(stores, root)
    own_ranges = _list_own_ranges(stores, root)
    for unit in blocking_units.values():
        if holds.reason_for(unit):
            comparison.warnings.append(f"{unit.name} is under a legal hold, so its rows stay as they are.")
            continue
        # A range that the owner keeps hot must stay so after the repair.
        is_owners = overlaps_any(unit.begin, unit.end, kept_ranges) and (unit.begin, unit.end) not in own_ranges
        entries = untier_dataset(stores, root, unit.begin, unit.end, now, actor if is_owners else _ACTOR_PREFIX + actor)
        comparison.warnings += [f"{entry.unit.name}: {entry.problem}" for entry in entries if entry.problem]
    return bool(blocking_units)


def release_untiered_units(stores: Stores, root: Dataset, actor: str) -> None:
    """Let the time ranges that this or an interrupted repair brought back to the hot tier move out again."""
    for begin, end in _list_own_ranges(stores, root):
        resume_tiering(stores, root, begin, end, _ACTOR_PREFIX + actor)


def _list_own_ranges(stores: Stores, root: Dataset) -> list[tuple[datetime, datetime]]:
    with stores.warm.transaction("list kept ranges of", root.name, read_only=True) as connection:
        return list_ranges_kept_by(connection, root.name, _ACTOR_PREFIX)
