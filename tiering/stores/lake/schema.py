"""Build and evolve the Iceberg schemas of datasets, including their types, field IDs and partitioning.

Every Iceberg field is optional, even for a column that is NOT NULL in PostgreSQL. The reason is that some PostgreSQL
values do not fit the Iceberg type. Such a value is stored as null, and its text is saved in the extra column `_exact`.
"""

from __future__ import annotations

from pyiceberg.partitioning import PartitionField, PartitionSpec
from pyiceberg.schema import Schema
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.transforms import MonthTransform, Transform, YearTransform
from pyiceberg.types import (
    BinaryType,
    BooleanType,
    DateType,
    DecimalType,
    DoubleType,
    FloatType,
    IcebergType,
    IntegerType,
    LongType,
    NestedField,
    StringType,
    TimestampType,
    TimestamptzType,
    UUIDType,
)

from tiering.errors import IncompatibleColumns, SchemaMismatch
from tiering.model import EXACT_COLUMN, Column, Kind, Span
from tiering.stores.arrow.types import EXACT_FIELD_ID
from tiering.stores.hints import FAULT_HINT, FSCK_HINT

_PARTITION_FIELD_ID = 2000
"""The Iceberg field id of the partition field.

The usual id, 1000, is taken by `_exact`. Before Iceberg 1.6, Spark puts both fields in one schema.
"""

NO_PURGE = {"gc.enabled": "false"}
"""The table property that stops Iceberg engines from purging a table, expiring snapshots or removing orphans.

Only the sweep, Tiering's cleanup job, may do these things.
"""

_TYPES: dict[Kind, IcebergType] = {
    Kind.BOOL: BooleanType(),
    Kind.INT2: IntegerType(),
    Kind.INT4: IntegerType(),
    Kind.INT8: LongType(),
    Kind.FLOAT4: FloatType(),
    Kind.FLOAT8: DoubleType(),
    Kind.TEXT: StringType(),
    Kind.BYTES: BinaryType(),
    Kind.DATE: DateType(),
    Kind.TIMESTAMP: TimestampType(),
    Kind.TIMESTAMPTZ: TimestamptzType(),
    Kind.UUID: UUIDType(),
    Kind.EXACT_TEXT: StringType(),
}


def lake_schema(dataset: str, columns: tuple[Column, ...]) -> Schema:
    """Return the Iceberg schema for a new table, using the field IDs that the columns already have.

    Raises:
        SchemaMismatch: field ids are missing, duplicated or not below 1000.
    """
    ids = [column.field_id for column in columns]
    if len(set(ids)) != len(ids) or not all(0 < number < EXACT_FIELD_ID for number in ids):
        raise SchemaMismatch(
            "build lake schema",
            dataset,
            f"the Iceberg field ids {ids} are not distinct numbers from 1 to 999",
            FAULT_HINT,
        )
    return _build_schema([_iceberg_field(column) for column in columns])


def evolve_schema(dataset: str, current: Schema, columns: tuple[Column, ...], schema_id: int) -> Schema:
    """Return an Iceberg schema updated to match the source table's columns.

    Dropped columns are kept, because older files still contain them.

    `schema_id` must be one that the table has never used.

    Raises:
        SchemaMismatch: a column's type changed incompatibly, or its name reappeared with another field id.
    """
    new_fields = {field.field_id: field for field in lake_schema(dataset, columns).fields}
    fields = []
    for old in current.fields:
        new = new_fields.pop(old.field_id, old)
        if not _is_widening(old.field_type, new.field_type):
            change = f"column {new.name} changed from {old.field_type} to {new.field_type}"
            hint = (
                "Iceberg does not support this change of type. Give the column a new name. Existing Parquet files "
                "are not changed."
            )
            raise IncompatibleColumns("evolve lake table", dataset, change, hint)
        fields.append(new)
    fields = [field for field in fields if field.field_id != EXACT_FIELD_ID] + list(new_fields.values())
    names = [field.name for field in fields]
    if duplicates := sorted({name for name in names if names.count(name) > 1}):
        raise SchemaMismatch(
            "evolve lake table",
            dataset,
            f"column {duplicates[0]} already exists in the Iceberg table with another field id",
            FSCK_HINT,
        )
    return _build_schema(fields, schema_id)


def partition_spec(unit: Span, schema: Schema, time_column: str) -> PartitionSpec:
    """Choose an Iceberg partitioning (monthly, yearly or none) so that each file falls into a single partition.

    `unit` is the length of the time range that one file covers. Daily partitions are not used, because each file has
    its own time bounds, and monthly partitions allow small files to be compacted.
    """
    transform = _partition_transform(unit)
    if transform is None:
        return PartitionSpec(spec_id=0)
    source = schema.find_field(time_column)
    name = f"{time_column}_{transform.root}"
    return PartitionSpec(PartitionField(source.field_id, _PARTITION_FIELD_ID, transform, name), spec_id=0)


def next_partition_spec(unit: Span, metadata: TableMetadata, time_column: str) -> PartitionSpec:
    """Return the partition spec to use after a table's time column has changed.

    An earlier spec of the table is reused if it matches. Otherwise the new spec gets unused ids.
    """
    new_fields = partition_spec(unit, metadata.schema(), time_column).fields
    for spec in metadata.partition_specs:
        if [(f.source_id, f.transform) for f in spec.fields] == [(f.source_id, f.transform) for f in new_fields]:
            return spec
    field_id = (metadata.last_partition_id or _PARTITION_FIELD_ID) + 1
    fields = [PartitionField(f.source_id, field_id, f.transform, f"{f.name}_{field_id}") for f in new_fields]
    return PartitionSpec(*fields, spec_id=max(metadata.specs()) + 1)


def table_properties(schema: Schema) -> dict[str, str]:
    """Return the Iceberg table properties that Tiering sets for a table with this schema.

    Minimum and maximum statistics are disabled for float columns. They ignore NaN, so a reader that skips files by them
    would miss rows. Manifest merging is enabled, because a scan opens every manifest. Source:
    https://iceberg.apache.org/docs/latest/configuration/
    """
    floats = [field.name for field in schema.fields if isinstance(field.field_type, FloatType | DoubleType)]
    return {
        **NO_PURGE,
        # After a rollback, the metadata that the pointer still refers to must exist.
        "write.metadata.delete-after-commit.enabled": "false",
        "write.metadata.previous-versions-max": "20",
        "commit.manifest-merge.enabled": "true",
        "commit.manifest.min-count-to-merge": "20",
        "commit.manifest.target-size-bytes": str(512 << 10),
        # Before Iceberg 1.11, Spark's vectorized reader does not support the lake files' encodings.
        # Source: https://iceberg.apache.org/releases/ (vectorized Parquet reads)
        "read.parquet.vectorization.enabled": "false",
        "schema.name-mapping.default": schema.name_mapping.model_dump_json(),
        **{f"write.metadata.metrics.column.{name}": "counts" for name in floats},
    }


def _build_schema(fields: list[NestedField], schema_id: int = 0) -> Schema:
    exact = NestedField(EXACT_FIELD_ID, EXACT_COLUMN, StringType(), required=False)
    return Schema(*(field for field in fields if field.field_id != EXACT_FIELD_ID), exact, schema_id=schema_id)


def _iceberg_field(column: Column) -> NestedField:
    if column.kind is Kind.DECIMAL:
        return NestedField(column.field_id, column.name, DecimalType(column.precision, column.scale), required=False)
    return NestedField(column.field_id, column.name, _TYPES[column.kind], required=False)


def _is_widening(old: IcebergType, new: IcebergType) -> bool:
    """Check for a safe type promotion. Source: https://iceberg.apache.org/spec/#schema-evolution"""
    if isinstance(old, DecimalType) and isinstance(new, DecimalType):
        return old.scale == new.scale and old.precision <= new.precision
    promotions = {(IntegerType(), LongType()), (FloatType(), DoubleType())}
    return old == new or (old, new) in promotions


def _partition_transform(unit: Span) -> Transform[int, int] | None:
    nonzero_parts = [part for part in (unit.months, unit.days, unit.hours) if part]
    if len(nonzero_parts) != 1:
        return None
    if unit.months:
        return {1: MonthTransform(), 12: YearTransform()}.get(unit.months)
    within_a_day = unit.days == 1 or (unit.hours and 24 % unit.hours == 0)
    return MonthTransform() if within_a_day else None
