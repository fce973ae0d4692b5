"""Build the SQL with which the views refuse moved rows that are out of step with their table (stale_rows.py).

A filter on a stale column can skip a row before any test of that row runs. So the view wraps each stale column in an
expression that fails, and is replaced whenever the stale columns change. Everything else is looked up in the reader's
snapshot. A migration or a half-done update that the view does not know of fails every query. An unfinished delete fails
a query once it meets a hot or warm row of that time range, and the lake service does the same for cold rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.lifecycle.schema.defaults import describe_filling, describe_unknown_default
from tiering.lifecycle.schema.live_policies import hot_regclass
from tiering.lifecycle.schema.stale_rows import StaleRows, list_stale_values
from tiering.lifecycle.schema.value_changes import read_change_state
from tiering.model import Column, Dataset
from tiering.model.table_time import time_axis
from tiering.model.unfinished import ALL_TIME, Staleness
from tiering.stores.ledger.table_evidence import read_state
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import fetch_value
from tiering.stores.postgres.times import bound_literal


@dataclass(frozen=True, slots=True)
class StalenessChecks:
    """The checks of one view.

    Attributes:
        digest: Identifies the recorded changes that `stale_rows` describes. Empty if there are none, or if the view is
            in a database without the ledger.
        has_hot: Whether the table is in the view's database.
        has_ledger: Whether the ledger is.
    """

    dataset: Dataset
    stale_rows: Sequence[StaleRows]
    digest: str
    has_hot: bool
    has_ledger: bool

    def view_condition(self) -> sql.Composable:
        """Return a condition that fails every query after a migration that changes times, or is new to the view."""
        dataset = self.dataset
        tests = [
            self._refusal(stale)
            for stale in self.stale_rows
            if stale.kind is Staleness.MIGRATION and stale.span == ALL_TIME
        ]
        if self.has_ledger:
            tests.append(self._check_migrations(dataset, self.digest, None))
        if self.has_ledger and dataset.parent:
            tests.append(self._check_migrations(dataset.root, "", list(dataset.inherited.values())))
        return sql.SQL(" AND ").join(tests or [sql.SQL("true")])

    def _check_migrations(self, dataset: Dataset, digest: str, names: list[str] | None) -> sql.Composable:
        table = hot_regclass(dataset) if self.has_hot else sql.NULL
        call = sql.SQL("live.check_migrations({}, {}, {}, {}::text[])")
        return call.format(sql.Literal(dataset.name), table, sql.Literal(digest), sql.Literal(names))

    def select_column(self, column: Column) -> sql.Composable:
        """Return the SELECT expression for a column. It fails on a value that is stale or unknown."""
        name = sql.Identifier(column.name)
        time = sql.Identifier(self.dataset.time_column)
        tests = []
        for stale in self.stale_rows:
            if column.field_id in stale.field_ids:
                bounds = [
                    sql.SQL(f"{{}} {operator} {{}}").format(time, bound_literal(self.dataset, at))
                    for operator, at in zip((">=", "<"), stale.span, strict=True)
                    if at
                ]
                tests.append(sql.SQL(" AND ").join([*bounds, sql.SQL("(SELECT {})").format(self._refusal(stale))]))
        if column.unknown_until:
            cause = describe_unknown_default(self.dataset.name, column)
            refusal = _refuse(cause, describe_filling(self.dataset.name, column.name))
            until = bound_literal(self.dataset, column.unknown_until)
            tests.append(sql.SQL("{} IS NULL AND {} < {} AND (SELECT {})").format(name, time, until, refusal))
        if not tests:
            return name
        # Both branches have the column, so that the result keeps its type modifier and collation.
        return sql.SQL("CASE WHEN {1} THEN {0} ELSE {0} END AS {0}").format(name, sql.SQL(" OR ").join(tests))

    def check_rows(self, warm_rows: sql.Composable) -> sql.Composable:
        """Wrap a SELECT of warm rows, so that it fails on a row that is out of step."""
        are_columns_enough = all(stale.field_ids for stale in self.stale_rows)
        condition = self._row_condition(self.digest if are_columns_enough else "")
        return sql.SQL("SELECT * FROM ({}) w WHERE {}").format(warm_rows, condition)

    def unfinished_condition(self) -> sql.Composable:
        """Return a condition that fails on a row in the time range of an unfinished delete, erasure or undo."""
        return self._row_condition(None) if self.has_hot and self.has_ledger else sql.SQL("true")

    def _row_condition(self, guarded: str | None) -> sql.Composable:
        dataset = self.dataset
        ranges = sql.SQL("(SELECT live.list_stale_ranges({}, {}, {}))").format(
            sql.Literal(dataset.name), sql.Literal(dataset.root.name), sql.Literal(guarded)
        )
        time = '"{}"'.format(dataset.time_column.replace('"', '""'))
        micros = sql.SQL(time_axis(dataset).micros_sql(time))
        # The planner expects nearly all rows to pass an IS NOT NULL.
        return sql.SQL("({0} IS NULL OR live.check_row({0}, {1}) IS NOT NULL)").format(ranges, micros)

    def _refusal(self, stale: StaleRows) -> sql.Composable:
        remedy = f"If that command is still running, wait for it. {stale.remedy}" if stale.work else stale.remedy
        refusal = _refuse(stale.cause.replace("stopped halfway", "has not finished"), remedy)
        if not self.digest:
            return refusal
        has_ended = sql.SQL("live.digest_changes({}) IS NULL").format(sql.Literal(self.dataset.name))
        return sql.SQL("({} OR {})").format(has_ended, refusal)


def read_checks(
    stores: Stores, connection: Connection, dataset: Dataset, layout: ColumnLayout, *, in_warm: bool
) -> StalenessChecks:
    """Read what is out of step now, for a view in the warm or a separate hot database."""
    has_hot = stores.is_one_database or not in_warm
    digest = ""
    if in_warm and read_state(connection, dataset.name)[1].is_in_step:
        return StalenessChecks(dataset, (), digest, has_hot, in_warm)
    # The digest comes first. If the state changes in between, the view then does not trust its own checks.
    if in_warm and fetch_value(connection, "SELECT to_regproc('live.digest_changes') IS NOT NULL"):
        digest = fetch_value(connection, "SELECT coalesce(live.digest_changes(%s), '')", (dataset.name,))
    stale_rows = list(list_stale_values(dataset, layout, read_change_state(stores, dataset)))
    if not in_warm:  # it cannot tell when an update has ended
        stale_rows = [stale for stale in stale_rows if stale.kind is not Staleness.UPDATE]
    return StalenessChecks(dataset, stale_rows, digest, has_hot, in_warm)


def _refuse(cause: str, remedy: str) -> sql.Composable:
    return sql.SQL("live.refuse_stale({}, {})").format(sql.Literal(cause), sql.Literal(remedy))
