"""Validate a table's repair request against production before the restore, which can take hours."""

from __future__ import annotations

import logging

from tiering import errors
from tiering.model.repair import ALL_TRIGGERS, RepairRequest, RowState
from tiering.repair import plan
from tiering.repair.comparison import UNKNOWN_NAME
from tiering.repair.graph import find_dataset, read_owner_keys
from tiering.repair.stores import catalog
from tiering.repair.stores.condition import CONDITION_HINT, build_select, parse_select
from tiering.repair.stores.triggers import read_triggers, trigger_exists
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.rows.children import has_ancestors, hot_relation
from tiering.stores.postgres.time_settings import fetch_database_times

log = logging.getLogger(__name__)

_SYNTAX_ERROR = "42601"
_WRONG_COLUMN_OR_TYPE = ("42703", "42804", "42883", "22")


def check_table_request(stores: Stores, request: RepairRequest) -> None:
    """Check a request to repair a table, before the backup is restored.

    Raises BadArgument or RowsRefused if the request is certainly wrong, and logs a warning if it probably is.
    """
    if request.into and catalog.find_table(stores.hot, request.into):
        raise errors.BadArgument(
            "repair into",
            request.into,
            "that table exists already",
            "Give --into the name of a table that does not exist yet.",
        )
    schema, dot, _ = request.into.partition(".")
    if dot and not catalog.has_schema(stores.hot, schema):
        raise errors.BadArgument(
            "repair into",
            request.into,
            "that schema does not exist",
            "Give --into a new table name in an existing schema.",
        )
    table = catalog.find_table(stores.hot, request.name)
    if table is None:
        log.warning(UNKNOWN_NAME, "table", request.name)
        return
    # A column that cannot be compared with itself cannot be with its earlier version either.
    columns = catalog.read_columns(stores.hot, table)
    key = next(iter(catalog.read_unique_keys(stores.hot, table)), [])
    shape = plan.plan_shape(table, columns, columns, key, request.columns)
    if request.where:
        _check_condition(stores, request, table)
    if not request.into:
        _check_triggers(stores, request, shape)


def _check_condition(stores: Stores, request: RepairRequest, table: str) -> None:
    dataset = find_dataset(stores, table)
    times = fetch_database_times(stores.hot)
    with stores.hot.transaction("select from", table, read_only=True) as connection:
        if dataset and not has_ancestors(connection, dataset):
            return
        relation = hot_relation(connection, dataset) if dataset else identifier(table)
        select = build_select(connection, relation, table.partition(".")[2], request.where)
        code, cause = parse_select(connection, select, times)
    # The condition is about the earlier table, which may have had other columns.
    has_same_columns = not (request.into or catalog.has_dropped_columns(stores.hot, table))
    if code == _SYNTAX_ERROR or (has_same_columns and code.startswith(_WRONG_COLUMN_OR_TYPE)):
        raise errors.BadArgument("select from", table, cause, CONDITION_HINT)
    if code:
        log.warning(
            "The condition is not valid today: %s. Stop this repair, unless the condition was valid at the time "
            "that you chose.",
            cause,
        )


def _check_triggers(stores: Stores, request: RepairRequest, shape: plan.TableShape) -> None:
    """Require `--fire` or `--suppress` for the triggers that the repair would fire on the requested table.

    Triggers of other tables cause only a warning, because only the comparison shows whether they receive rows.
    """
    children: dict[str, list[str]] = {}
    for parent, key in read_owner_keys(stores):
        if not key.outlives:
            children.setdefault(parent, []).append(key.table)
    tables = plan.find_reachable(children, shape.name) if request.inserts else {shape.name}
    with stores.hot.transaction("describe", shape.name, read_only=True) as connection:
        for name in (*request.fire, *request.suppress):
            if name != ALL_TRIGGERS and not trigger_exists(connection, name):
                cause = f"there is no trigger or rule {name}"
                raise errors.BadArgument(
                    "repair",
                    shape.name,
                    cause,
                    f"Write only the name of the trigger or rule, without its table, or write `{ALL_TRIGGERS}`.",
                )
        triggers = [trigger for table in sorted(tables) for trigger in read_triggers(connection, table)]
    state = RowState.CHANGED if request.replaces else RowState.MISSING
    certain = [trigger for trigger in triggers if trigger.table == shape.name and trigger.reacts_to(state, shape)]
    possible = [trigger for trigger in triggers if trigger in certain or (request.inserts and trigger.on_insert)]
    names = plan.describe_triggers(plan.choose_triggers(request, possible).undecided)
    if plan.choose_triggers(request, certain).undecided and not request.is_dry_run:
        raise errors.RowsRefused("repair", shape.name, f"restoring the rows would fire {names}", plan.TRIGGER_HINT)
    if names:
        log.warning("Rows that return may fire %s. %s", names, plan.TRIGGER_HINT)
