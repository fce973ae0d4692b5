"""What a move into the lake costs when the lake is long: each earlier day a file, a snapshot and a row of the ledger.

The earlier days are filled in directly, as entries without objects; their snapshots are all of the last grace period,
as after a first move of ten years.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta

from pyiceberg.conversions import to_bytes
from pyiceberg.manifest import DataFile
from pyiceberg.serializers import ToOutputFile
from pyiceberg.table import Table
from pyiceberg.typedef import Record
from pyiceberg.types import TimestamptzType

from benchmarks.ground import OLD, BenchmarkContext, lay_out
from benchmarks.growth.cost import cost, level, unit_counts
from benchmarks.growth.history import write_history
from benchmarks.rows import Group, Row
from benchmarks.world import DATASET, DAY, begin, carry_out, opened
from tiering.ingest.files.api import load_file
from tiering.lifecycle.lake.lake_file import lake_key
from tiering.model import Transition, Unit
from tiering.stores.lake.tables import StagedCommit
from tiering.stores.opening import Stores

MOVED = 20
"""As many as it takes until manifests are merged."""


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Move the same days into a short lake and into a long one."""
    sizes = (min(unit_counts(ground)), max(unit_counts(ground)))
    yield level("growth.move_to_lake_cpu_s", {days: measure(ground, days) for days in sizes}, "units in the lake")


def measure(ground: BenchmarkContext, days: int) -> float:
    """Count the CPU seconds of one move into a lake of this many days."""
    ground.say(f"a lake of {days:,} days")
    name = f"growth_lake_{days}"
    with opened(ground.create(name), DAY) as (stores, dataset):
        lay_out(stores, dataset)
        load_file(stores, write_history(ground.directory / f"{name}.csv", ground.size(3, MOVED) + 2, OLD), DATASET)
        carry_out(stores, begin(stores, dataset, Transition.HOT_TO_WARM))
        first, second, *moves = begin(stores, dataset, Transition.WARM_TO_COLD)
        carry_out(stores, [first])
        lengthen(stores, days, random.Random(ground.seed), snapshots=days)
        carry_out(stores, [second])  # what is done once for all
        seconds = cost(ground, lambda: carry_out(stores, moves)) / len(moves)
    ground.drop(name)
    return seconds


def lengthen(stores: Stores, days: int, dice: random.Random, *, snapshots: int, size_bytes: int = 0) -> list[str]:
    """Put days before the lake's first, each like it or of the given size, and earlier snapshots; name their files."""
    record = stores.ledger.units(DATASET)[0]
    table = stores.lake._load_table(DATASET)
    record = replace(record, size_bytes=size_bytes or record.size_bytes)
    like = next(stores.lake._live_data_files(table))
    old_location = table.metadata_location
    locations = []
    with (
        stores.warm.transaction("lengthen", DATASET) as connection,
        table.transaction() as transaction,
        transaction.update_snapshot().fast_append() as snapshot,
    ):
        for back in range(days, 0, -1):
            unit = Unit(DATASET, *(at - timedelta(days=back) for at in (record.unit.begin, record.unit.end)))
            location = stores.location(lake_key(unit, DAY, dice.randbytes(8).hex()))
            stores.ledger.put_unit(connection, replace(record, unit=unit, location=location))
            snapshot.append_data_file(entry_of(table, like, unit, location, dice))
            locations.append(location)
    first, last = table.metadata.snapshots
    earlier = [first.model_copy(update={"snapshot_id": dice.getrandbits(62)}) for _ in range(snapshots)]
    log = [table.metadata.snapshot_log[0].model_copy(update={"snapshot_id": one.snapshot_id}) for one in earlier]
    longer = {"snapshots": [*earlier, first, last], "snapshot_log": log + table.metadata.snapshot_log}
    location = table.metadata_location.replace(".metadata.json", "-long.metadata.json")
    ToOutputFile.table_metadata(table.metadata.model_copy(update=longer), table.io.new_output(location))
    stores.lake.publish(StagedCommit(DATASET, old_location, location))
    return locations


def entry_of(table: Table, like: DataFile, unit: Unit, location: str, dice: random.Random) -> DataFile:
    """Describe a unit's file; with sizes of its own, or a manifest would hold more of them than of real ones."""
    time = table.schema().find_field("ts").field_id
    bound = {time: to_bytes(TimestamptzType(), unit.begin)}
    entry = DataFile.from_args(
        content=like.content,
        file_path=location,
        file_format=like.file_format,
        partition=Record((unit.begin.year - 1970) * 12 + unit.begin.month - 1),
        record_count=like.record_count,
        file_size_in_bytes=like.file_size_in_bytes,
        column_sizes={field: dice.randrange(1 << 20) for field in like.column_sizes},
        value_counts=like.value_counts,
        null_value_counts=like.null_value_counts,
        lower_bounds={**like.lower_bounds, **bound},
        upper_bounds={**like.upper_bounds, **bound},
    )
    entry.spec_id = like.spec_id
    return entry


NAMES = ("growth.move_to_lake_cpu_s",)
GROUPS = (Group(NAMES, run, full_only=NAMES),)
