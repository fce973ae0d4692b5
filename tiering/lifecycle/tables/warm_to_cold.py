"""Warm to cold: a unit's warm rows become one Parquet file of the lake."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

import pyarrow as pa
from psycopg2 import sql

from tiering.lifecycle.checkpoints import CheckpointReport, Refused
from tiering.lifecycle.lake_file import publish, verify_object, warm_relation, write_object
from tiering.lifecycle.tables.validate import Look
from tiering.lifecycle.work import Work, copied_at_check
from tiering.model import Column, State, Tier
from tiering.stores.ledger.records import MoveRecord, fingerprint_to_json
from tiering.stores.postgres import partitions as tables


def seal(work: Work) -> MoveRecord:
    """Record the source. Warm copies are fenced from birth, so there is nobody to fence off."""
    unit = work.home(Tier.WARM)
    return work.advance_alone(
        State.SEALED, source=unit.location, bytes_before=unit.size_bytes, row_count=unit.row_count
    )


def copy_judged(
    work: Work, relation: sql.Composable, columns: tuple[Column, ...], ask: Callable[[], CheckpointReport]
) -> CheckpointReport:
    """Stream the unit into a Parquet object and judge its rows on the way; it is not stored if they fail.

    `ask` has the server judge them, which reads them once more: where a look at them finds anything odd.
    """
    look = Look(work.dataset, work.unit, columns)
    reports: list[CheckpointReport] = []

    def passing(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        yield from look.passing(batches)
        reports.append(look.report() if look.is_good else ask())
        if not reports[0].passed:
            raise Refused

    with suppress(Refused):
        write_object(work, relation, columns, passing, State.SEALED)
    return reports[0]


def copy(work: Work) -> MoveRecord:
    """Stream the unit into a Parquet object, unless the checkpoint has done so."""
    if copied := copied_at_check(work):
        return copied
    columns = work.stored_columns()
    return write_object(work, warm_relation(work, columns), columns)


def verify(work: Work) -> MoveRecord:
    """Read the object back in full and compare it with the source."""
    columns = work.stored_columns()
    fingerprint = verify_object(work, warm_relation(work, columns), columns)
    return work.advance_alone(
        State.VERIFIED,
        checkpoints_passed=work.record.checkpoints_passed + 1,
        details={"fingerprint": fingerprint_to_json(fingerprint)},
    )


def commit(work: Work) -> MoveRecord:
    """Publish the object and retire the warm partition, together."""
    unit = work.home(Tier.WARM)
    with work.commit() as connection:
        record = publish(work, connection, replaces=None)
        trash = tables.trash_table(work.unit, work.record.move_id, "warm")
        left = work.stores.warm_tables.take(connection, work.dataset, unit, trash)
        if left:
            work.trash(connection, "warm", left, unit.size_bytes)
        work.audit(connection, "warm-to-cold", rows=record.row_count, object=record.target)
    return record
