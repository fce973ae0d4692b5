"""Apply the column expressions of `tiering convert` to the rows of a Parquet file, one batch at a time.

PostgreSQL evaluates the conversion in temporary tables, which contain only the columns that it needs.
"""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Fingerprint, Unit
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute_format, identifier
from tiering.stores.postgres.conversion import CONVERTED_TABLE, LOADED_TABLE, RowConverter, map_value_errors
from tiering.stores.postgres.fingerprint import fingerprint
from tiering.stores.postgres.matching import POSITION, with_positions
from tiering.stores.postgres.time_settings import use_times

_KEYS_TABLE = "pg_temp.tiering_converted_keys"
_POSITION_NAME = sql.Identifier(POSITION.name)


class BatchConversion:
    """Converts the column values of one time range's rows in batches, using its own connection to the warm database.

    The converted rows must satisfy the warm table's constraints.
    """

    def __init__(self, connection: Connection, dataset: Dataset, unit: Unit, converter: RowConverter) -> None:
        self._connection = connection
        self._key = dataset.key
        self._unit = unit
        self._converter = converter.with_needed_columns(dataset.key)
        parent = partitions.warm_parent(dataset.name)
        with connection:
            self._converter.create_loaded_table(connection, on_commit="DELETE ROWS")
            self._create_converted_table(parent, partitions.unit_condition(unit, dataset))
            has_unique_key = partitions.unique_key_covers(connection, parent, dataset.key)
            # Rows of different batches could get the same key, so only the keys outlast their batch.
            self._collects_keys = has_unique_key and converter.changes_any(dataset.key)
            if self._collects_keys:
                create = "CREATE TEMP TABLE {0} AS SELECT {1} FROM {2} WITH NO DATA; CREATE UNIQUE INDEX ON {0} ({1})"
                execute_format(connection, create, _KEYS_TABLE, column_list(dataset.key), CONVERTED_TABLE)

    def convert(self, batch: pa.RecordBatch) -> tuple[Sequence[pa.RecordBatch], Fingerprint]:
        """Convert one batch of rows in PostgreSQL. Return the affected columns' new data, and how their checksums
        changed.
        """
        new_columns = self._converter.columns
        old_columns = self._converter.with_text(self._converter.text_changes)
        loaded = identifier(LOADED_TABLE)
        converted = identifier(CONVERTED_TABLE)
        connection = self._connection
        pgcopy.write_rows(connection, loaded, [*old_columns, POSITION], [with_positions(batch)])
        with map_value_errors(str(self._unit)), use_times(connection, self._converter.conversion.times):
            self._insert_converted_rows()
        before = fingerprint(connection, loaded, old_columns, self._key)
        after = fingerprint(connection, converted, new_columns, self._key)
        ordered_rows = sql.SQL("(TABLE {} ORDER BY {}) ordered").format(converted, _POSITION_NAME)
        parts = list(pgcopy.read_batches(connection, ordered_rows, new_columns, subject=str(self._unit)))
        connection.commit()
        return parts, after - before

    def _create_converted_table(self, parent: str, bounds: sql.Composable) -> None:
        create = "CREATE TEMP TABLE {} (LIKE {}, {} bigint, CHECK ({})) ON COMMIT DELETE ROWS"
        execute_format(self._connection, create, CONVERTED_TABLE, parent, _POSITION_NAME, bounds)
        needed_names = {column.name for column in self._converter.columns}
        for name, _, _ in partitions.described_columns(self._connection, parent):
            if name not in needed_names:
                execute_format(self._connection, "ALTER TABLE {} DROP {}", CONVERTED_TABLE, sql.Identifier(name))

    def _insert_converted_rows(self) -> None:
        execute_format(
            self._connection,
            "INSERT INTO {0} ({1}, {2}) SELECT {1}, converted.* FROM {3}, LATERAL ({4}) converted",
            CONVERTED_TABLE,
            _POSITION_NAME,
            column_list([column.name for column in self._converter.columns]),
            LOADED_TABLE,
            self._converter.select_outer_row(self._converter.columns, self._converter.text_changes),
        )
        if self._collects_keys:
            statement = "INSERT INTO {} SELECT {} FROM {}"
            execute_format(self._connection, statement, _KEYS_TABLE, column_list(self._key), CONVERTED_TABLE)
