"""Schema evolution: detect changes to the columns of an application's table, and apply them to Tiering's own tables.

Each column has an Iceberg field ID that is never reused, so a Parquet file of any age can be read, whatever its columns
were called when it was written. plan/columns.py classifies the changes.

The table `tiering.lake_column` records every column that a dataset has had, and matches columns by `attnum`. A restored
or recreated table is matched by name instead. If a name is missing, Tiering stops, because that could be a rename or a
drop.

Tiering's own tables store the field ID in each column's comment. A crash or swapped names therefore need no special
handling, and `ALTER TABLE` never destroys moved data.

Rejected alternatives:

- `attnum` cannot serve as the field ID, because restoring from a dump renumbers the columns.
- Comments on the application's table belong to the user.
- If columns were only matched by name, a rename would make the column NULL in every older file.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import IO

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.plan.columns import ColumnLineage, plan_columns, trace_columns
from tiering.lifecycle.schema.defaults import resolve_initial_defaults
from tiering.lifecycle.schema.dropped_tables import is_dropped
from tiering.model import Column, Dataset, Fingerprint, Kind, LakeColumn
from tiering.policy.inventory import COLUMNS_MAX
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.columns import (
    WantedColumn,
    find_missing_types,
    identify_columns,
    known_columns,
    put_columns,
    tagged_columns,
    without_timeline,
)
from tiering.stores.ledger.table_evidence import read_state
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import take_advisory_lock
from tiering.stores.postgres.rows.children import has_ancestors, with_inherited_columns


@dataclass(frozen=True, slots=True)
class ColumnLayout:
    """A dataset's columns, both as the hot table defines them now and as the moved rows store them.

    Attributes:
        live: The hot table's current columns.
        stored: The columns of the moved rows: the current columns with their stored types, and then the dropped ones.
        problems: Descriptions of type changes that do not fit the moved rows.
        identifying: The names of the key, time and person ID columns.
        is_dropped: Whether the table was dropped. `live` then contains its last recorded columns.
        untyped: The columns of a dropped table whose types were dropped too, and that are now text.
    """

    dataset: str
    live: tuple[Column, ...]
    stored: tuple[Column, ...]
    problems: tuple[str, ...]
    identifying: frozenset[str] = frozenset()
    is_dropped: bool = False
    untyped: tuple[str, ...] = ()

    @property
    def retired(self) -> tuple[Column, ...]:
        """The columns that were dropped from the hot table. Warm and cold copies still have them."""
        return self.stored[len(self.live) :]

    @property
    def retyped(self) -> tuple[Column, ...]:
        """The hot columns whose type has changed in a way that is incompatible with the moved rows."""
        return tuple(c for c, stored in zip(self.live, self.stored, strict=False) if c.pg_type != stored.pg_type)

    def require_compatible(self) -> tuple[Column, ...]:
        """Return the hot columns. Raise IncompatibleColumns if a new type is incompatible with the moved rows."""
        if self.problems:
            hint = (
                f"Run `tiering convert {self.dataset}` to apply the change to the moved rows. See "
                "docs/reference/changes.md#migrations."
            )
            raise errors.IncompatibleColumns("follow columns of", self.dataset, "; ".join(self.problems), hint)
        return self.live

    def require_returnable(self) -> tuple[Column, ...]:
        """Return the hot columns, or raise IncompatibleColumns if moved rows could not be put back because of a type
        change.

        The key, time and person ID columns may have new types, because PostgreSQL casts them when the rows are put
        back.
        """
        return self.live if all(c.name in self.identifying for c in self.retyped) else self.require_compatible()


def _identifying_names(dataset: Dataset) -> frozenset[str]:
    return frozenset(filter(None, (*dataset.key, dataset.time_column, dataset.subject)))


def read_layout(stores: Stores, dataset: Dataset) -> ColumnLayout:
    """Read a dataset's current and stored columns, without recording any changes.

    Raises:
        NotFound: The hot table was renamed, or has never been installed.
        SchemaMismatch: The hot table was recreated, and lacks columns that Tiering has recorded.
    """
    table_columns, source = _describe_hot_table(stores, dataset)
    if not table_columns:
        return _read_dropped_layout(stores, dataset)
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        if partitions.relation_exists(connection, "tiering.lake_column"):
            ledger_entry = known_columns(connection, dataset.name)
        else:
            ledger_entry = ("", [])
    return _build_layout(dataset, table_columns, _trace_lineage(stores, dataset, table_columns, source, *ledger_entry))


def record_layout(stores: Stores, dataset: Dataset, actor: str = "tiering") -> ColumnLayout:
    """Read a dataset's columns, record any changes, and assign Iceberg field IDs to new columns.

    The errors are those of `read_layout`.
    """
    while True:
        if layout := _try_record_layout(stores, dataset, actor):
            return layout


def _try_record_layout(stores: Stores, dataset: Dataset, actor: str) -> ColumnLayout | None:
    """Try once to record column changes. Return None, recording nothing, if the columns change concurrently."""
    table_columns, source = _describe_hot_table(stores, dataset)
    if not table_columns:
        return _read_dropped_layout(stores, dataset)
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        ledger_entry = known_columns(connection, dataset.name)
    lineage = _trace_lineage(stores, dataset, table_columns, source, *ledger_entry)
    if ledger_entry[0] == source and _has_same_columns(lineage, ledger_entry[1]):
        return _build_layout(dataset, table_columns, lineage)

    # The description must be newer than the ledger's entry, or it would retire a column that was just recorded.
    if _describe_hot_table(stores, dataset) != (table_columns, source):
        return None
    with stores.warm.transaction("record columns of", dataset.name) as connection:
        take_advisory_lock(connection, Lock.COLUMNS.format(dataset.name))
        if known_columns(connection, dataset.name) != ledger_entry:
            return None
        # Units may have moved during the wait for the lock, and a new column is unknown in those too.
        lineage = _trace_lineage(stores, dataset, table_columns, source, *ledger_entry)
        if any(column.field_id > COLUMNS_MAX for column in lineage.columns):
            cause = (
                f"the table has had more than {COLUMNS_MAX} columns, including dropped columns, which is Tiering's "
                "limit"
            )
            hint = (
                "Drop the newest columns. That deletes their values, so first copy any values that you need to "
                f"another table. If you need these columns, then run `tiering untier {dataset.root.name}`, and "
                f"wait until the cleanup has deleted the old copies. Give the dataset {dataset.name} a new name "
                "in the policy file, which starts the count again. Then add the columns, and run `tiering "
                "install`."
            )
            raise errors.SchemaMismatch("record columns of", dataset.name, cause, hint)
        put_columns(connection, dataset.name, source, lineage.columns)
        field_ids = {
            str(c.field_id): f"{c.name} {c.pg_type}{'' if c.is_live else ' (retired)'}" for c in lineage.columns
        }
        append_audit(
            connection,
            actor,
            "columns",
            dataset.name,
            None,
            {"field_ids": field_ids, "problems": list(lineage.problems)},
        )
    return _build_layout(dataset, table_columns, lineage)


def _describe_hot_table(stores: Stores, dataset: Dataset) -> tuple[list[tuple[int, str, str, bool]], str]:
    parent = partitions.hot_parent(dataset)
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        if dataset.parent and not has_ancestors(connection, dataset):
            return [], ""
        columns, identity = identify_columns(connection, parent)
        return with_inherited_columns(connection, dataset, columns), identity


def _read_dropped_layout(stores: Stores, dataset: Dataset) -> ColumnLayout:
    if not is_dropped(stores, dataset):
        hint = (
            "If the table was renamed, correct `table` in the policy file. Otherwise create the table, then run "
            "`tiering install`."
        )
        subject = f"{dataset.hot_table} or its parent" if dataset.parent else dataset.hot_table
        raise errors.NotFound("describe", subject, "the database has no such table", hint)
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        _, columns = known_columns(connection, dataset.name)
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        sealed_columns = partitions.described_columns(connection, partitions.sealed_parent(dataset.name))
        lost_types = find_missing_types(connection, [column.pg_type for column in columns])

    untyped = tuple(column.name for column in columns if column.pg_type in lost_types)
    for position, column in enumerate(columns):
        # The default is removed, or it would be mistaken for the values that the warm rows have lost.
        if column.name in untyped:
            columns[position] = replace(column, pg_type="text", initial_default=None)

    live = sorted((column for column in columns if column.is_live), key=lambda column: column.attnum)
    retired = [column for column in columns if not column.is_live]
    not_null = {name for name, _, is_not_null in sealed_columns if is_not_null}
    table_columns = [(column.attnum, column.name, column.pg_type, column.name in not_null) for column in live]
    layout = _build_layout(dataset, table_columns, ColumnLineage((*live, *retired), ()))
    return replace(layout, is_dropped=True, untyped=untyped)


def _has_same_columns(lineage: ColumnLineage, lake_columns: Sequence[LakeColumn]) -> bool:
    return {c.field_id: c for c in lineage.columns} == {c.field_id: c for c in lake_columns}


def _trace_lineage(
    stores: Stores,
    dataset: Dataset,
    table_columns: Sequence[tuple[int, str, str, bool]],
    source: str,
    known_source: str,
    lake_columns: Sequence[LakeColumn],
) -> ColumnLineage:
    column_types = [(number, name, pg_type) for number, name, pg_type, _ in table_columns]
    field_ids: Mapping[str, int] = {}
    if not lake_columns and stores.lake.exists(dataset.name):
        # The dataset predates the ledger's column table, so take the field ids from the lake.
        field_ids = stores.lake.field_ids(dataset.name)
        lake_columns = [
            LakeColumn(field_ids[name], name, kind, number) for number, name, kind in column_types if name in field_ids
        ]
        known_source = source
    highest_id = max(field_ids.values(), default=0)
    is_same_table = without_timeline(known_source) == without_timeline(source)
    # On a new timeline, an ADD COLUMN may have been rolled back, and its attnum given to another column.
    unproven_ids: set[int] = set()
    if is_same_table and known_source != source:
        unproven_ids = _unproven_field_ids(stores, dataset, lake_columns)
    lineage = trace_columns(
        dataset.name,
        column_types,
        lake_columns,
        is_same_table=is_same_table,
        highest_id=highest_id,
        unproven_ids=unproven_ids,
        identifying=_identifying_names(dataset),
    )
    columns = resolve_initial_defaults(stores, dataset, lineage.columns, lake_columns)
    return replace(lineage, columns=_without_dropped_types(stores, dataset, columns))


def _without_dropped_types(stores: Stores, dataset: Dataset, columns: Sequence[LakeColumn]) -> tuple[LakeColumn, ...]:
    """Make each discarded column a text column, if the application has dropped its type."""
    if all(column.is_live for column in columns):
        return tuple(columns)
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        lost_types = find_missing_types(connection, [column.pg_type for column in columns if not column.is_live])
    if not lost_types:
        return tuple(columns)
    with stores.warm.transaction("read evidence of", dataset.name, read_only=True) as connection:
        discarded_ids = read_state(connection, dataset.name)[1].discarded
    return tuple(
        replace(c, pg_type="text") if c.field_id in discarded_ids and c.pg_type in lost_types else c for c in columns
    )


def _unproven_field_ids(stores: Stores, dataset: Dataset, lake_columns: Sequence[LakeColumn]) -> set[int]:
    """Return the field IDs of the columns that a restore of the hot database may have removed.

    If Tiering's metadata is in the same database, it was restored too, and there are none. Otherwise Tiering's
    `_sealed` table in the hot database shows which columns survived.
    """
    if stores.is_one_database:
        return set()
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        sealed_ids = tagged_columns(connection, partitions.sealed_parent(dataset.name)).keys()
        return {column.field_id for column in lake_columns} - sealed_ids


def _build_layout(
    dataset: Dataset, table_columns: Sequence[tuple[int, str, str, bool]], lineage: ColumnLineage
) -> ColumnLayout:
    ids = {c.name: c.field_id for c in lineage.columns}
    not_null = {name for _, name, _, is_not_null in table_columns if is_not_null}
    live = plan_columns([(name, pg_type, flag) for _, name, pg_type, flag in table_columns], ids)
    stored = plan_columns([(c.name, c.pg_type, c.is_live and c.name in not_null) for c in lineage.columns], ids)
    live = _with_history(live, lineage)
    stored = _with_history(stored, lineage)
    return ColumnLayout(dataset.name, live, stored, lineage.problems, _identifying_names(dataset))


def _with_history(columns: Sequence[Column], lineage: ColumnLineage) -> tuple[Column, ...]:
    live = {c.field_id: c for c in lineage.columns if c.is_live}
    completed_columns = []
    for column in columns:
        if recorded := live.get(column.field_id):
            column = replace(column, initial_default=recorded.initial_default, unknown_until=recorded.unknown_until)
        completed_columns.append(column)
    return tuple(completed_columns)


def wanted_columns(columns: Sequence[Column]) -> list[WantedColumn]:
    """Convert stored columns to the target schema for one of Tiering's own tables, such as the warm table."""
    return [WantedColumn(c.field_id, c.name, c.pg_type, c.nullable, c.initial_default) for c in columns]


def wanted_compressed_columns(columns: Sequence[Column], types: Mapping[str, str]) -> list[WantedColumn]:
    """Convert stored columns to the target schema for the table of compressed rows, which needs no column defaults."""
    return [WantedColumn(c.field_id, c.name, types[c.name], is_nullable=False) for c in columns]


def warm_columns(connection: Connection, dataset: str) -> tuple[Column, ...]:
    """Return the columns that the warm table has now, with the initial defaults that decompression needs."""
    parent = partitions.warm_parent(dataset)
    names_by_id = tagged_columns(connection, parent)
    defaults = {
        names_by_id.get(c.field_id): c.initial_default for c in known_columns(connection, dataset)[1] if c.is_live
    }
    table_columns = plan_columns(partitions.described_columns(connection, parent))
    return tuple(replace(c, initial_default=defaults.get(c.name)) for c in table_columns)


def initial_defaults(columns: Sequence[Column]) -> dict[str, str | None]:
    """Return, by column name, the value for rows that existed before the column was added. Unknown values are left
    out.
    """
    return {c.name: c.initial_default for c in columns if not c.unknown_until}


def column_aligner(
    connection: Connection, parent: str, columns: Sequence[Column]
) -> Callable[[sql.Composable], sql.Composable]:
    """Return a function that wraps a query on one of Tiering's tables, so that it yields the given column names and
    types.

    After a migration, Tiering's tables keep the old names and types until the next run, so columns are matched by field
    ID.
    """
    names_by_id = tagged_columns(connection, parent)
    types = {name: pg_type for _, name, pg_type, _ in partitions.numbered_columns(connection, parent)}
    is_aligned = all(types.get(c.name) == c.pg_type and names_by_id.get(c.field_id) == c.name for c in columns)
    if not names_by_id or is_aligned:
        return lambda relation: relation
    select_list = sql.SQL(", ").join(
        sql.SQL("{}::{} AS {}").format(
            sql.Identifier(names_by_id[c.field_id]) if c.field_id in names_by_id else sql.Literal(c.initial_default),
            sql.SQL(c.pg_type),
            sql.Identifier(c.name),
        )
        for c in columns
    )

    def align(relation: sql.Composable) -> sql.Composable:
        source = sql.SQL("{} AS r").format(relation) if isinstance(relation, sql.Identifier) else relation
        return sql.SQL("(SELECT {} FROM {}) AS aligned").format(select_list, source)

    return align


def recorded_fingerprint(
    file: IO[bytes], recorded: Fingerprint, columns: Sequence[Column]
) -> tuple[Fingerprint, tuple[Column, ...]]:
    """Translate a Parquet file's recorded checksum to the current column names, and return it with the columns it
    covers.

    Columns that are no longer known are left out. So are `real` columns that were widened to `double precision`,
    because their hashes differ. The file is rewound.
    """
    import pyarrow as pa  # a run with nothing due does not need it

    from tiering.stores.arrow.types import read_file_fields

    fields = read_file_fields(file)
    by_file_name = {
        fields[c.field_id].name: c
        for c in columns
        if c.field_id in fields and not (c.kind is Kind.FLOAT8 and fields[c.field_id].type == pa.float32())
    }
    pairs = [(by_file_name[p.name], p) for p in recorded.columns if p.name in by_file_name]
    fingerprints = tuple(replace(p, name=c.name) for c, p in pairs)
    return replace(recorded, columns=fingerprints), tuple(c for c, _ in pairs)
