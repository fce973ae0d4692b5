"""Run a query on the `live.<dataset>` views, which avoids copying rows into temporary tables.

This works for datasets with the policy setting `cold_rows: read`, whose views include the rows on S3.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import pyarrow as pa

from tiering import errors
from tiering.lifecycle import warn_of_stopped_work
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.schema import is_view_current, read_layout, require_in_step, require_no_new_migration
from tiering.model import ColdRows, Dataset
from tiering.query.postgres.binding import TableNeed, bind_statement, define_tables, open_statement_session
from tiering.query.postgres.loading import QueryOptions, plan_scan
from tiering.query.postgres.results import convert_result
from tiering.query.postgres.stores.session import is_cancellation
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import map_errors

log = logging.getLogger(__name__)


def query_live_views(
    stores: Stores, datasets: Sequence[Dataset], statement: str, options: QueryOptions
) -> pa.Table | None:
    """Run a statement on the `live.<dataset>` views, which combine the rows of all tiers in PostgreSQL.

    Return None if the views are unsuitable, so that the caller must use temporary tables. Raises BadQuery if the
    statement is invalid.
    """
    if not any(dataset.cold_rows is ColdRows.READ for dataset in datasets):
        return None
    with open_statement_session(stores, options.times) as session:
        tables = define_tables(stores, session, statement, options.aliases)
        with session.savepoint():
            bound = bind_statement(session, statement, tables)
            needs = bound.needs
            # The views lock the tiered tables themselves, so a function that reads one would go unnoticed.
            if not needs or session.may_read_indirectly():
                return None
        if not all(_is_view_suitable(stores, need, options) for need in needs):
            return None
        try:
            with map_errors("query", "live views"):
                for table in tables:
                    if any(need.name == table.name for need in needs):
                        table.create_as_live_view()
                    else:
                        table.create()
                columns = session.bind(statement, reads_live_views=True)
                texts = session.run(columns, reads_live_views=True)
        except errors.TieringError as exc:  # the service is down, a unit has moved, or a primary key is needed
            if is_cancellation(exc):
                raise
            log.info("falling back to temporary tables cause=%s", exc.cause)
            return None
    warn_of_stopped_work(stores, [need.table.dataset for need in needs], options.warn)
    return convert_result(texts, [column.type_oid for column in columns])


def _is_view_suitable(stores: Stores, need: TableNeed, options: QueryOptions) -> bool:
    """Return whether a query can read the view `live.<dataset>`, which combines all tiers, instead of copying rows.

    The view must be up to date, and the query must scan it only once.
    """
    dataset = need.table.dataset
    if dataset.cold_rows is not ColdRows.READ or need.is_scanned_repeatedly or need.table.time_name:
        return False
    require_definition(stores, dataset)
    scan = plan_scan(stores, need, options)
    layout = read_layout(stores, dataset)
    if layout.is_dropped:
        return False
    require_no_new_migration(stores, scan.planned_read)
    with stores.hot.transaction("query", dataset.name) as connection:
        require_in_step(stores, connection, scan.planned_read)  # before the view is read, for a better message
        return is_view_current(stores, connection, dataset, layout, in_warm=True)
