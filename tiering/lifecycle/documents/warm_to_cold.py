"""WARM_TO_COLD of documents: write a unit as one Parquet object with typed columns and the raw documents."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from typing import Any

import pyarrow as pa

from tiering.lifecycle import lake_file as export
from tiering.lifecycle.checkpoints import Refused
from tiering.lifecycle.documents import collections as documents
from tiering.lifecycle.documents.pipe import read_ahead
from tiering.lifecycle.documents.validate import Judge
from tiering.lifecycle.work import Work, copied_at_check
from tiering.model import State, Tier
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import document_columns
from tiering.stores.bson.typed import typed
from tiering.stores.ledger.records import MoveRecord


def seal(work: Work) -> MoveRecord:
    """Record the source. Writers cannot be fenced off: what changes from here on stays and supersedes the copy."""
    unit = work.home(Tier.WARM)
    return work.advance_alone(
        State.SEALED, source=unit.location, bytes_before=unit.size_bytes, row_count=unit.row_count
    )


def copy_judged(work: Work, judge: Judge) -> None:
    """Write the unit's documents as they are now into a Parquet object; it is not stored if they fail."""
    with suppress(Refused):
        _copy(work, judge)


def copy(work: Work) -> MoveRecord:
    """Write the unit's documents as they are now into a Parquet object, unless the checkpoint has done so."""
    return copied_at_check(work) or _copy(work, None)


def _copy(work: Work, judge: Judge | None) -> MoveRecord:
    with closing(read_ahead(documents.warm_of(work).read(work.unit))) as coming:
        return write_file(work, coming, judge)


def write_file(work: Work, batches: Iterable[RawBatch], judge: Judge | None = None) -> MoveRecord:
    """Write documents as a lake file; values that are not of their field's declared type are counted.

    Raises:
        Refused: the judge, who sees all of them, finds them not good enough; nothing was stored.
    """
    tally, untyped = documents.Tally(), Counter[str]()
    state = State.SEALED if judge else State.COPIED

    def rows() -> Iterator[pa.RecordBatch]:
        for batch in tally.passing(batches):
            typed_rows, strange = typed(batch, work.dataset)
            untyped.update(strange)
            if judge:
                judge.note(typed_rows, strange)
            yield typed_rows
        if judge:
            judge.demand_good()

    def details() -> dict[str, Any]:
        return tally.details(state) | {"untyped": dict(untyped)}

    return export.write_batches(work, rows(), document_columns(work.dataset), details, state)


def verify(work: Work) -> MoveRecord:
    """Read the object back in full."""
    documents.prove_file(work)
    return work.advance_alone(
        State.VERIFIED,
        checkpoints_passed=work.record.checkpoints_passed + 1,
        details={"fingerprint": work.record.details["print"]},
    )


def commit(work: Work) -> MoveRecord:
    """Publish the object; the warm documents leave when the move is settled."""
    work = documents.recopy_if_outdated(work, documents.warm_of(work), documents.file_ids, (copy, verify))
    with work.commit() as connection:
        record = export.publish(work, connection, replaces=None)
        work.audit(connection, "warm-to-cold", rows=record.row_count, object=record.target)
        return work.at(record).advance(connection, State.COMMITTED, details={"unsettled": True})
