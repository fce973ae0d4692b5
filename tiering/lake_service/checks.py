"""Validate the dataset, token, columns and files in a request to read rows from S3.

The request comes from postgres_fdw to the lake service, the server through which PostgreSQL reads the Parquet files on
S3. Every failed check is reported as an error, because postgres_fdw does not pass warnings on to the user.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import NoReturn

from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.lake_service.plan.statements import CountRows, SliceScan
from tiering.lake_service.plan.wire import Refusal, SqlState
from tiering.lifecycle.api import require_dataset
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.schema import (
    ColumnLayout,
    PlannedRead,
    list_stale_values,
    read_change_state,
    read_layout,
    read_present_state,
    refuse_stale_rows,
    require_in_step,
)
from tiering.model import ColdRows, Column, Dataset, Tier, Unit
from tiering.model.migration import MigrationState
from tiering.model.unfinished import Staleness
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.survey import list_unit_records
from tiering.stores.ledger.trash import find_superseded_file
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.lake_server import read_token

UNFINISHED = "unfinished"
"""What a view sends instead of a file's location, if a delete or an undo of that time range has not finished."""


@dataclass(frozen=True, slots=True)
class ServedTable:
    """A table whose rows on S3 may be read through postgres_fdw, with its columns and the secret token that its views
    send.

    `migration` describes the schema changes that have not been applied to the moved rows.
    """

    dataset: Dataset
    layout: ColumnLayout
    migration: MigrationState
    token: SecretStr | None

    def require_token(self, scan: SliceScan) -> None:
        """Raise Refusal unless a request carries the token of the dataset's views.

        This ensures that the request came through a view, where grants and policies apply.
        """
        if not self.token or not secrets.compare_digest(scan.token, self.token.get_secret_value()):
            cause = f"the request does not come from a current view of {scan.dataset}"
            hint = (
                "Run `tiering install` to update the views, and retry. A copy of the database needs its own lake "
                "service."
            )
            raise Refusal(SqlState.INVALID_AUTHORIZATION, cause, hint)

    def require_columns(self, stores: Stores, field_ids: Collection[int]) -> dict[int, Column]:
        """Return the requested columns and the time column, by Iceberg field ID.

        Raises:
            Refusal: The table has no such column.
            IncompatibleColumns: A migration has changed a column, and `tiering convert` has not yet updated the files
                on S3.
        """
        dataset = self.dataset
        columns = {c.field_id: c for c in self.layout.live if c.field_id in field_ids or c.name == dataset.time_column}
        # The view refuses the columns of an unfinished update itself, and only in the update's time range.
        stale_rows = list_stale_values(dataset, self.layout, self.migration)
        read = PlannedRead(dataset, columns, lambda begin, end: True)
        refuse_stale_rows(stores.tolerating(dataset, Staleness.UPDATE), read, stale_rows)
        if unknown_ids := set(field_ids) - columns.keys():
            cause = f"{dataset.name} has no column with field id {min(unknown_ids)}"
            raise Refusal(SqlState.UNDEFINED_COLUMN, cause, "Run `tiering install` to update the dataset's views.")
        return columns


def describe_table(stores: Stores, name: str) -> ServedTable:
    """Load what is needed to serve a dataset. Raises Refusal unless its policy has `cold_rows: read`."""
    dataset = stores.policies.dataset(name)
    if dataset is None or dataset.cold_rows is not ColdRows.READ:
        hint = "Give the service the policy file that `tiering install` used."
        raise Refusal(SqlState.UNDEFINED_TABLE, f"the policy has no dataset {name} with `cold_rows: read`", hint)
    require_definition(stores, dataset)
    layout = read_layout(stores, dataset)
    migration = read_change_state(stores, dataset)
    if migration.facts.columns:
        # The reader may hold or block this lock while it waits for us, a deadlock that PostgreSQL cannot see.
        migration = read_present_state(stores, dataset, migration, LOCK_TIMEOUT_MS)
    with stores.warm.transaction("read", name, read_only=True) as connection:
        return ServedTable(dataset, layout, migration, read_token(connection, name))


def count_rows(stores: Stores, request: CountRows) -> int:
    """Return the recorded number of rows on S3 in a time range, as an estimate for PostgreSQL's ANALYZE.

    Return 0 for a dataset that is not served, or for the empty helper tables that only reveal a query's conditions.
    """
    dataset = stores.policies.dataset(request.dataset)
    if dataset is None or dataset.cold_rows is not ColdRows.READ:
        return 0
    with stores.warm.transaction("count", dataset.name, read_only=True) as connection:
        records = list_unit_records(connection, dataset.name, (request.begin, request.end))
    return sum(record.row_count for record in records if record.tier is Tier.COLD)


def find_units(stores: Stores, scan: SliceScan) -> list[UnitRecord]:
    """Check that each Parquet file in a request really belongs to the dataset, and return the files' records.

    A file is accepted if it is current, or if it was replaced recently and has not been cleaned up yet.

    Raises:
        Refusal: Tiering has no record of such a file for this dataset. No other location is ever opened.
        LeaseHeld, UnfinishedChange: In the reader's snapshot, a delete or an undo of a time range has not finished.
    """
    records = []
    with stores.warm.transaction("read", scan.dataset, read_only=True) as connection:
        units = list_unit_records(connection, scan.dataset, (min(file.begin for file in scan.files), scan.end))
        cold_units = {(record.unit.begin, record.location): record for record in units if record.tier is Tier.COLD}
        for file in scan.files:
            unit = Unit(scan.dataset, file.begin, file.end)
            if file.location == UNFINISHED:
                _refuse_unfinished(stores, connection, unit)
            if record := cold_units.get((file.begin, file.location)):
                records.append(record)
            elif item := find_superseded_file(connection, unit, file.location):
                records.append(UnitRecord(unit, Tier.COLD, item.location, False, 0, item.size_bytes))
            else:
                cause = f"this transaction asks for a lake file of {unit.name} that is not in Tiering's records"
                hint = (
                    "Retry the transaction. If this database is a copy of another database, it needs its own lake "
                    "service: see docs/reference/backups.md#staging-copies."
                )
                raise Refusal(SqlState.OUTDATED_SNAPSHOT, cause, hint)
    return records


def _refuse_unfinished(stores: Stores, ledger: Connection, unit: Unit) -> NoReturn:
    def overlaps(begin: datetime | None, end: datetime | None) -> bool:
        return (begin is None or begin < unit.end) and (end is None or end > unit.begin)

    require_in_step(stores, ledger, PlannedRead(require_dataset(stores, unit.dataset), (), overlaps))
    cause = f"a delete or an undo was changing {unit.name} when this transaction began"
    raise Refusal(SqlState.OUTDATED_SNAPSHOT, cause, "Retry the transaction.")
