"""Check for `tiering doctor` that PostgreSQL can read a dataset's rows on S3 through its views.

The checks apply to datasets with `cold_rows: read` whose views are up to date. They change nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from tiering import errors
from tiering.model import Dataset
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.monitor.stores.jit import list_roles_with_jit
from tiering.stores.opening import Stores
from tiering.stores.postgres import history_views, slices
from tiering.stores.postgres.connection import execute
from tiering.stores.postgres.lake_server import read_server_options
from tiering.stores.postgres.views import become_role, read_owner

SERVICE_REMEDY = (
    "Start the lake service with `tiering up` or `tiering lake serve`. If PostgreSQL reaches it at another "
    "address, set TIERING_LAKE_SERVICE_ADDRESS and run `tiering install`. Until then, a database-wide ANALYZE "
    "fails too."
)


def check_cold_rows(stores: Stores, dataset: Dataset) -> Iterator[DoctorRemark]:
    """Check that PostgreSQL can read a dataset's rows on S3, and report the limitations of its history view.

    PostgreSQL reads those rows through `tiering lake serve`. The history view combines the rows of all tiers.
    """
    yield check_service(stores, dataset)
    view = history_views.view_name(dataset)
    limit = partial(DoctorRemark, view, "cold rows", DoctorVerdict.LIMIT)
    with stores.warm.transaction("inspect", dataset.name, read_only=True) as connection:
        bypassing_views = history_views.list_bypassing_views(connection, dataset)
    if bypassing_views:
        text = f"these views read only the hot rows, whatever the search_path: {', '.join(bypassing_views)}"
        yield limit(text, f"To include the moved rows, define these views on {view}.")
    if dataset.parent:
        text = f"a join with recent rows of {dataset.parent.name} reads all cold rows of this child table"
        yield limit(text, f"Read live.{dataset.name} with a condition on {dataset.time_column}.")
    else:
        text = (
            f"SQL that names {dataset.hot_table} with its schema reads only the hot rows. The view has no primary key, "
            "FOR UPDATE locks nothing, and a correlated subquery reads the cold rows for each outer row"
        )
        page = "docs/reference/queries.md#history-views"
        yield limit(text, f"Point reporting roles at the schema {dataset.history_schema}: {page}.")
        yield from _check_jit(stores, dataset)


def _check_jit(stores: Stores, dataset: Dataset) -> Iterator[DoctorRemark]:
    """Warn if JIT compilation is enabled for the roles that read a dataset's view of all tiers.

    PostgreSQL decides whether to compile from a plan's cost, which includes the foreign tables that are only pruned at
    run time. So even a small query is compiled.
    """
    if roles := list_roles_with_jit(stores.warm.url, dataset.history_schema):
        text = "JIT compilation is on for the roles that read this view, and can add seconds to even a small query"
        statements = "; ".join(f"ALTER ROLE {role} SET jit = off" for role in roles)
        yield DoctorRemark(history_views.view_name(dataset), "JIT", DoctorVerdict.LIMIT, text, f"Run `{statements}`.")


def check_service(stores: Stores, dataset: Dataset) -> DoctorRemark:
    """Check that PostgreSQL reaches the lake service. If it does not, the remedy is `SERVICE_REMEDY`."""
    view = f"live.{dataset.name}"
    remark = partial(DoctorRemark, view, "cold rows")
    with stores.warm.transaction("inspect", dataset.name, read_only=True) as connection:
        if not become_role(connection, owner := read_owner(connection, view)):
            return remark(
                DoctorVerdict.NOT_CHECKED, "the lake service was not checked", f"Connect as the role {owner}."
            )
        if not slices.are_slices_current(connection, dataset.name):
            return remark(
                DoctorVerdict.PROBLEM,
                "the view's foreign tables do not match Tiering's record of moved data",
                "Run `tiering install`.",
            )
        options = read_server_options(connection) or {}
    if not stores.lake_endpoint.options.items() <= options.items():
        text = f"the foreign server, at {options.get('host')}:{options.get('port')}, differs from the settings"
        return remark(DoctorVerdict.PROBLEM, text, "Check TIERING_LAKE_SERVICE_ADDRESS, and run `tiering install`.")
    try:
        with stores.warm.transaction("inspect", dataset.name, read_only=True) as connection:
            become_role(connection, owner)
            execute(connection, "SET LOCAL statement_timeout = '30s'")
            is_reached = slices.probe_service(connection, dataset.name)
    except errors.TieringError as exc:
        return remark(DoctorVerdict.PROBLEM, f"PostgreSQL cannot use the lake service: {exc.cause}", SERVICE_REMEDY)
    if not is_reached:
        return remark(DoctorVerdict.NOT_CHECKED, "no row needs the lake service yet")
    return remark(DoctorVerdict.OK, "PostgreSQL reaches the lake service")
