"""Schema evolution: detect changes to a hot table's columns, record them in the ledger and apply them to the copies.

A field id is never reused (docs/decisions/0012-field-ids.md), so a lake file of any age can be read by field id,
whatever its columns were called when it was written. plan/columns.py classifies the changes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import IO

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.plan.columns import ColumnLineage, plan_columns, trace_columns
from tiering.lifecycle.schema.defaults import examine
from tiering.model import Column, Dataset, Fingerprint, Kind, LakeColumn
from tiering.stores.arrow.types import fields_in
from tiering.stores.ledger.columns import (
    WantedColumn,
    identity_of,
    known_columns,
    put_columns,
    tagged_columns,
    without_timeline,
)
from tiering.stores.ledger.units import audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import lock_name
from tiering.stores.postgres.rows.children import hot_columns

HINT = (
    "Change the column back to its old type, or add the new type as a separate column. Then run `tiering release` "
    "for the quarantined units."
)


@dataclass(frozen=True, slots=True)
class ColumnLayout:
    """A dataset's columns.

    Attributes:
        live: the hot table's current columns.
        stored: the columns of the warm and cold copies: the live ones with their stored types, then the retired ones.
        problems: type changes that the stored data cannot follow.
    """

    dataset: str
    live: tuple[Column, ...]
    stored: tuple[Column, ...]
    problems: tuple[str, ...]

    @property
    def retired(self) -> tuple[Column, ...]:
        """The columns that were dropped from the hot table. Warm and cold copies still have them."""
        return self.stored[len(self.live) :]

    def require_compatible(self) -> tuple[Column, ...]:
        """Return the live columns, or raise IncompatibleColumns if the stored data cannot follow a type change."""
        if self.problems:
            raise errors.IncompatibleColumns("follow columns of", self.dataset, "; ".join(self.problems), HINT)
        return self.live


def read_layout(stores: Stores, dataset: Dataset) -> ColumnLayout:
    """Read a dataset's columns without recording changes.

    Raises:
        NotFound: the hot table does not exist.
        SchemaMismatch: the hot table was recreated and lacks columns that the ledger knows.
    """
    described, source = _describe(stores, dataset)
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        known = (
            known_columns(connection, dataset.name)
            if partitions.exists(connection, "tiering.lake_column")
            else ("", [])
        )
    return _layout(dataset.name, described, _trace(stores, dataset, described, source, *known))


def record_layout(stores: Stores, dataset: Dataset, actor: str = "tiering") -> ColumnLayout:
    """Read a dataset's columns and record changes. Only this function assigns field ids. Raises as `read_layout`."""
    described, source = _describe(stores, dataset)
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        known = known_columns(connection, dataset.name)
    lineage = _trace(stores, dataset, described, source, *known)
    if known[0] == source and _same(lineage, known[1]):
        return _layout(dataset.name, described, lineage)
    with stores.warm.transaction("record columns of", dataset.name) as connection:
        lock_name(connection, f"tiering.columns.{dataset.name}")
        known = known_columns(connection, dataset.name)
        lineage = _trace(stores, dataset, described, source, *known)
        put_columns(connection, dataset.name, source, lineage.columns)
        now = {str(c.field_id): f"{c.name} {c.pg_type}{'' if c.is_live else ' (retired)'}" for c in lineage.columns}
        audit(connection, actor, "columns", dataset.name, None, {"field_ids": now, "problems": list(lineage.problems)})
    return _layout(dataset.name, described, lineage)


def _describe(stores: Stores, dataset: Dataset) -> tuple[list[tuple[int, str, str, bool]], str]:
    parent = partitions.hot_parent(dataset)
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        described = hot_columns(connection, dataset)
        if not described:
            raise errors.NotFound("describe", parent, "no such table", "Create it, then run `tiering install`.")
        return described, identity_of(connection, parent)


def _same(lineage: ColumnLineage, known: Sequence[LakeColumn]) -> bool:
    return {c.field_id: c for c in lineage.columns} == {c.field_id: c for c in known}


def _trace(
    stores: Stores,
    dataset: Dataset,
    described: Sequence[tuple[int, str, str, bool]],
    source: str,
    known_source: str,
    known: Sequence[LakeColumn],
) -> ColumnLineage:
    plain = [(number, name, pg_type) for number, name, pg_type, _ in described]
    field_ids: Mapping[str, int] = {}
    if not known and stores.lake.exists(dataset.name):
        # The dataset predates the ledger's column table, so take the field ids from the lake.
        field_ids = stores.lake.field_ids(dataset.name)
        known = [LakeColumn(field_ids[name], name, kind, number) for number, name, kind in plain if name in field_ids]
        known_source = source
    highest = max(field_ids.values(), default=0)
    is_same_table = without_timeline(known_source) == without_timeline(source)
    unproven = _unproven(stores, dataset, known) if is_same_table and known_source != source else set()
    lineage = trace_columns(
        dataset.name, plain, known, is_same_table=is_same_table, highest_id=highest, unproven=unproven
    )
    return replace(lineage, columns=examine(stores, dataset, lineage.columns, known))


def _unproven(stores: Stores, dataset: Dataset, known: Sequence[LakeColumn]) -> set[int]:
    """Return the field ids of the columns that the hot database may never have had on its new timeline.

    A ledger in the same database went wherever the table went. Otherwise the sealed parent, which did, is the proof.
    """
    if stores.is_one_database:
        return set()
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        return {c.field_id for c in known} - tagged_columns(connection, partitions.sealed_parent(dataset.name)).keys()


def _layout(dataset: str, described: Sequence[tuple[int, str, str, bool]], lineage: ColumnLineage) -> ColumnLayout:
    ids = {c.name: c.field_id for c in lineage.columns}
    not_null = {name for _, name, _, is_not_null in described if is_not_null}
    live = plan_columns([(name, pg_type, flag) for _, name, pg_type, flag in described], ids)
    stored = plan_columns([(c.name, c.pg_type, c.is_live and c.name in not_null) for c in lineage.columns], ids)
    return ColumnLayout(dataset, _with_history(live, lineage), _with_history(stored, lineage), lineage.problems)


def _with_history(columns: Sequence[Column], lineage: ColumnLineage) -> tuple[Column, ...]:
    live = {c.field_id: c for c in lineage.columns if c.is_live}
    return tuple(
        replace(c, initial_default=known.initial_default, unknown_until=known.unknown_until)
        if (known := live.get(c.field_id))
        else c
        for c in columns
    )


def wanted(columns: Sequence[Column]) -> list[WantedColumn]:
    """Describe the stored columns as the target schema of a companion table."""
    return [WantedColumn(c.field_id, c.name, c.pg_type, c.nullable, c.initial_default) for c in columns]


def wanted_compressed(columns: Sequence[Column], types: Mapping[str, str]) -> list[WantedColumn]:
    """Like `wanted`, for a table of compressed units. Decompression supplies the defaults there."""
    return [WantedColumn(c.field_id, c.name, types[c.name], is_nullable=False) for c in columns]


def warm_columns(connection: Connection, dataset: str) -> tuple[Column, ...]:
    """Return the columns that the warm table has now, with the initial defaults that decompression needs."""
    parent = partitions.warm_parent(dataset)
    tagged = tagged_columns(connection, parent)
    defaults = {tagged.get(c.field_id): c.initial_default for c in known_columns(connection, dataset)[1] if c.is_live}
    described = plan_columns(partitions.described_columns(connection, parent))
    return tuple(replace(c, initial_default=defaults.get(c.name)) for c in described)


def initial_defaults(columns: Sequence[Column]) -> dict[str, str | None]:
    """Return name → initial default of the columns for which it is known."""
    return {c.name: c.initial_default for c in columns if not c.unknown_until}


def aligner(
    connection: Connection, parent: str, columns: Sequence[Column]
) -> Callable[[sql.Composable], sql.Composable]:
    """Return a function that projects a relation of a companion table onto the given columns.

    After the hot table changes, a companion keeps the old names and types until the next run, so match by field id.
    """
    tagged = tagged_columns(connection, parent)
    types = {name: pg_type for _, name, pg_type, _ in partitions.numbered_columns(connection, parent)}
    if not tagged or all(types.get(c.name) == c.pg_type and tagged.get(c.field_id) == c.name for c in columns):
        return lambda relation: relation
    listed = sql.SQL(", ").join(
        sql.SQL("{}::{} AS {}").format(
            sql.Identifier(tagged[c.field_id]) if c.field_id in tagged else sql.Literal(c.initial_default),
            sql.SQL(c.pg_type),
            sql.Identifier(c.name),
        )
        for c in columns
    )

    def align(relation: sql.Composable) -> sql.Composable:
        source = sql.SQL("{} AS r").format(relation) if isinstance(relation, sql.Identifier) else relation
        return sql.SQL("(SELECT {} FROM {}) AS aligned").format(listed, source)

    return align


def recorded_fingerprint(
    file: IO[bytes], recorded: Fingerprint, columns: Sequence[Column]
) -> tuple[Fingerprint, tuple[Column, ...]]:
    """Translate a lake file's recorded fingerprint to the current column names; also return the columns it covers.

    Omits columns that are no longer known, and `real` columns widened to `double precision`, whose hashes differ.
    Rewinds the file.
    """
    fields = fields_in(file)
    current = {
        fields[c.field_id].name: c
        for c in columns
        if c.field_id in fields and not (c.kind is Kind.FLOAT8 and fields[c.field_id].type == pa.float32())
    }
    kept = [(current[p.name], p) for p in recorded.columns if p.name in current]
    prints = tuple(replace(p, name=c.name) for c, p in kept)
    return replace(recorded, columns=prints), tuple(c for c, _ in kept)
