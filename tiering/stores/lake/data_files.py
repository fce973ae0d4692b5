"""Describe a Parquet file for an Iceberg manifest, from one read of its footer."""

from __future__ import annotations

import io
import logging
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow.lib import ArrowException
from pyiceberg.io import FileIO, InputFile, OutputFile
from pyiceberg.manifest import DataFile
from pyiceberg.schema import Schema
from pyiceberg.table import Table
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.types import DateType, DecimalType, TimestampType, TimestamptzType

from tiering.errors import CorruptCopy, SchemaMismatch
from tiering.stores.arrow.types import read_file_fields
from tiering.stores.hints import FSCK_HINT, RETRY_OR_REPORT_HINT
from tiering.stores.lake.file import LakeFile

# pyiceberg would warn on the terminal about every column of long strings, since these have no bounds.
logging.getLogger("pyiceberg.io.pyarrow").addFilter(lambda record: "statistics missing" not in str(record.msg))


def describe_data_file(table: Table, file: LakeFile) -> DataFile:
    """Read a new file's footer, and check its size and row count.

    Raises:
        CorruptCopy: The file is not Parquet, or has another size or row count.
        SchemaMismatch: Its columns do not fit the table, or it spans partitions.
    """
    # Imported here because it imports pandas (50 MB), which a process that only copies rows does not need.
    from pyiceberg.io.pyarrow import parquet_file_to_data_file

    try:
        footer = _Footer(table.io.new_input(file.location))
        metadata = _metadata_for_file(table, read_file_fields(footer.open()))
        try:
            data_file = parquet_file_to_data_file(footer, metadata, file.location)
        except OverflowError:
            data_file = parquet_file_to_data_file(footer, _without_time_bounds(metadata), file.location)
        _drop_partial_bounds(footer.groups, metadata, data_file)
    except ArrowException as exc:
        raise CorruptCopy(
            "add to lake", file.location, f"the file is not readable as Parquet: {exc}", RETRY_OR_REPORT_HINT
        ) from exc
    except (ValueError, TypeError, KeyError) as exc:
        raise SchemaMismatch(
            "add to lake",
            file.location,
            " ".join(str(exc).split()),
            f"The file's columns do not match the lake table. {FSCK_HINT}",
        ) from exc
    if (data_file.file_size_in_bytes, data_file.record_count) != (file.size_bytes, file.row_count):
        cause = (
            f"the stored file contains {data_file.record_count} rows in {data_file.file_size_in_bytes} bytes, but "
            f"Tiering expected {file.row_count} rows in {file.size_bytes} bytes"
        )
        raise CorruptCopy("add to lake", file.location, cause, RETRY_OR_REPORT_HINT)
    return data_file


class _Footer(FileIO, InputFile):
    """Serves one file's footer from memory, in place of that file."""

    def __init__(self, file: InputFile) -> None:
        FileIO.__init__(self)
        InputFile.__init__(self, file.location)
        with file.open() as stream:
            self.groups = pq.read_metadata(stream)
        self._size = len(file)
        self._bytes = io.BytesIO()
        self.groups.write_metadata_file(self._bytes)

    def __len__(self) -> int:
        return self._size

    def exists(self) -> bool:
        return True

    def open(self, seekable: bool = True) -> Any:  # noqa: ARG002
        return io.BytesIO(self._bytes.getvalue())

    def new_input(self, location: str) -> InputFile:  # noqa: ARG002
        return self

    def new_output(self, location: str) -> OutputFile:
        raise NotImplementedError(f"this FileIO is read-only: {location}")

    def delete(self, location: str | InputFile | OutputFile) -> None:
        raise NotImplementedError(f"this FileIO is read-only: {location}")


def _metadata_for_file(table: Table, file_fields: dict[int, pa.Field]) -> TableMetadata:
    """Return the table's metadata, adjusted to the column names and decimal types of one Parquet file.

    pyiceberg uses these names and types to read the file's statistics. They differ from the table's if the file
    predates a column change. The table's earlier schemas cannot show that, because a rebuilt table has lost them.
    """
    metadata = table.metadata
    table_fields = [field for field in table.schema().fields if field.field_id in file_fields]
    fields = []
    for field in table_fields:
        name = file_fields[field.field_id].name
        kind = file_fields[field.field_id].type
        stored_type = field.field_type
        if isinstance(stored_type, DecimalType) and pa.types.is_decimal(kind) and kind.scale == stored_type.scale:
            stored_type = DecimalType(min(kind.precision, stored_type.precision), kind.scale)
        fields.append(field.model_copy(update={"name": name, "field_type": stored_type}))
    if fields == table_fields:
        return metadata
    return metadata.model_copy(update={"schemas": [Schema(*fields, schema_id=metadata.current_schema_id)]})


def _without_time_bounds(table: TableMetadata) -> TableMetadata:
    """Return a copy of the metadata that disables bounds for date and time columns, except the partition column.

    pyiceberg reads bounds as Python dates, which end at year 9999; PostgreSQL's do not. The statistics inside the file
    are unaffected, so readers can still use those.
    """
    sources = {field.source_id for field in table.spec().fields}
    time_types = (DateType, TimestampType, TimestamptzType)
    time_columns = [
        field.name
        for field in table.schema().fields
        if isinstance(field.field_type, time_types) and field.field_id not in sources
    ]
    properties = {f"write.metadata.metrics.column.{name}": "counts" for name in time_columns}
    return table.model_copy(update={"properties": {**table.properties, **properties}})


def _drop_partial_bounds(groups: pq.FileMetaData, metadata: TableMetadata, data_file: DataFile) -> None:
    """Remove column bounds that do not cover the whole file; readers would skip the file and miss rows.

    Arrow omits a row group's min and max if either exceeds 4 KB, and pyiceberg then derives the file's bounds from the
    remaining row groups.
    """
    if len(data_file.split_offsets or ()) < 2:  # with one row group, the bounds are complete or absent
        return
    from pyiceberg.io.pyarrow import parquet_path_to_id_mapping

    ids = parquet_path_to_id_mapping(metadata.schema())
    for group in map(groups.row_group, range(groups.num_row_groups)):
        for column in map(group.column, range(groups.num_columns)):
            statistics = column.statistics
            if statistics is not None and not statistics.has_min_max and statistics.null_count != column.num_values:
                for bounds in (data_file.lower_bounds, data_file.upper_bounds):
                    (bounds or {}).pop(ids[column.path_in_schema], None)
