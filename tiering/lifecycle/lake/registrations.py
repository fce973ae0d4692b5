"""Register Tiering's Iceberg tables in external Iceberg catalogs, and keep those catalogs up to date.

The catalogs are refreshed after each change to a table, and before the cleanup job deletes files.
"""

from __future__ import annotations

import logging
import multiprocessing
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.pool import ThreadPool
from typing import TYPE_CHECKING

from tiering.errors import SettingsError, StoreUnavailable, TieringError, Unsupported
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.marks import LAKE
from tiering.model.buckets import is_azure, is_directory
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger import registrations
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import take_advisory_lock

if TYPE_CHECKING:
    from tiering.stores.lake.registered import ExternalCatalog

log = logging.getLogger(__name__)


FOLLOW_SECONDS = 30
"""The longest that an operation waits for a catalog to refresh one table."""

_retry_at: dict[tuple[str, str], float] = {}
"""The monotonic time until which an unreachable Iceberg catalog is skipped, keyed by catalog name and namespace."""


@dataclass(frozen=True, slots=True)
class CatalogChanges:
    """The result of updating an external catalog: an outcome per successful table, and the errors of the rest."""

    outcomes: dict[str, str] = field(default_factory=dict)
    problems: list[TieringError] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def register_lake(stores: Stores, catalog_name: str, namespace: str) -> CatalogChanges:
    """Register or refresh all of Tiering's Iceberg tables in an external catalog, and remember the catalog for later
    refreshes.

    The catalog is not remembered if every table fails.

    Raises:
        NotOwner, NotReconciled: This database's Iceberg metadata may be outdated, as in a staging copy or after a
            restore.
    """
    if is_directory(stores.lake_bucket):
        cause = "the lake is a directory, which the engines that use another catalog cannot be assumed to reach"
        hint = (
            "Move the lake to a bucket with `tiering lake move s3://BUCKET/PREFIX`, or read it through its own catalog."
        )
        raise Unsupported("register the lake in", catalog_name, cause, hint)
    if is_azure(stores.lake_bucket):
        hint = "Read the lake through its own catalog; see docs/reference/queries.md#reading-the-lake."
        raise Unsupported("register the lake in", catalog_name, "only a lake on S3 can be registered", hint)
    catalog = _open_catalog(stores, catalog_name, namespace)
    marks.require_reconciled(stores, "lake register", needs=[LAKE])
    # An engine that uses the external catalog must not be able to delete the table's files.
    for table in stores.lake.datasets():
        stores.lake.forbid_purge(table)
    changes = _change_each_table(stores, catalog_name, catalog.register)
    if changes.outcomes or not changes.problems:
        registrations.add_registration(stores.warm, catalog_name, namespace)
        sample = next(iter(changes.outcomes), None)
        try:
            if not _change_table(stores, catalog_name, lambda _: catalog.can_update(sample), sample or namespace):
                changes.warnings.append(_describe_dropping(catalog_name, namespace, is_tested=bool(sample)))
        except TieringError as exc:  # every later refresh would fail in the same way
            changes.problems.append(exc)
    return changes


def _describe_dropping(catalog_name: str, namespace: str, *, is_tested: bool) -> str:
    verb = "cannot" if is_tested else "may not be able to"
    return (
        f"The catalog {catalog_name} {verb} update a table in place. In such a catalog, Tiering drops and recreates "
        "the table's entry after every change, which removes its grants, owner and tags. Grant access to the "
        f"namespace {namespace} instead of single tables."
    )


def read_catalog_states(stores: Stores, catalog_name: str, namespace: str) -> dict[str, str]:
    """Compare each Iceberg table with its entry in an external catalog. See `ExternalCatalog.read_state`.

    Raises:
        SettingsError: The catalog is not configured here.
        StoreUnavailable: The catalog cannot be read.
    """
    catalog = _call_in_time("open catalog", catalog_name, partial(_open_catalog, stores, catalog_name, namespace))
    return {table: _call_in_time("read", table, partial(catalog.read_state, table)) for table in stores.lake.datasets()}


def unregister_lake(stores: Stores, catalog_name: str, namespace: str) -> CatalogChanges:
    """Remove Tiering's Iceberg tables from an external catalog, and stop refreshing it even if it no longer exists."""
    registrations.remove_registration(stores.warm, catalog_name, namespace)
    return _change_each_table(stores, catalog_name, _open_catalog(stores, catalog_name, namespace).unregister)


def refresh_catalogs(stores: Stores) -> list[TieringError]:
    """Refresh Tiering's Iceberg tables in each registered external catalog that is configured here, and return the
    errors.
    """
    problems: list[TieringError] = []
    for catalog_name, namespace in registrations.list_registrations(stores.warm):
        try:
            catalog = _open_catalog(stores, catalog_name, namespace)
            problems += _change_each_table(stores, catalog_name, catalog.register).problems
        except SettingsError as exc:  # its owner may refresh it from another machine
            log.warning("catalog %s is not refreshed: %s", catalog_name, exc)
        except TieringError as exc:
            problems.append(exc)
    return problems


def follow_lake(stores: Stores, tables: Collection[str], *, is_routine: bool = False) -> None:
    """Refresh the entries of these Iceberg tables in every registered external catalog.

    A failure only logs a warning, because the next run of the cleanup job refreshes the tables too. With `is_routine`,
    the function returns at once if this process has no external catalog configured. The cleanup job warns about such
    missing configuration.
    """
    if not tables:
        return
    from tiering.stores.lake.registered import has_configured_catalog  # imports PyIceberg

    if is_routine and not has_configured_catalog(stores.iceberg_catalogs):
        return
    for registration in registrations.list_registrations(stores.warm):
        began_at = time.monotonic()
        if began_at < _retry_at.get(registration, 0):
            continue
        for table in sorted(tables):
            try:
                _refresh_in_time(stores, *registration, table)
            except TieringError as exc:
                message = (
                    "The catalog %s is stale, and its tables become unreadable after an erasure. To refresh it, run "
                    "`tiering lake register %s`. The refresh failed with: %s"
                )
                log.warning(message, registration[0], registration[0], exc)
                if isinstance(exc, StoreUnavailable):
                    # An outage then costs a run of many moves at most a tenth of its time.
                    _retry_at[registration] = began_at + 10 * (time.monotonic() - began_at)
                if isinstance(exc, StoreUnavailable | SettingsError):
                    break


def _refresh_in_time(stores: Stores, catalog_name: str, namespace: str, table: str) -> str:
    def register(table: str) -> str:
        return _call_in_time("register", table, lambda: _open_catalog(stores, catalog_name, namespace).register(table))

    return _change_table(stores, catalog_name, register, table)


def _call_in_time[Result](operation: str, subject: str, call: Callable[[], Result]) -> Result:
    """Call a function that uses an external catalog, giving up after `FOLLOW_SECONDS`.

    Most catalog clients have no timeout, so a request that hangs is abandoned in a daemon thread.
    """
    with ThreadPool(1) as thread:
        try:
            return thread.apply_async(call).get(FOLLOW_SECONDS)
        except multiprocessing.TimeoutError:
            raise StoreUnavailable(
                operation,
                subject,
                f"the Iceberg catalog gave no answer within {FOLLOW_SECONDS} s",
                "Check that the catalog's server is running and reachable.",
            ) from None


def _change_table[Result](stores: Stores, catalog_name: str, change: Callable[[str], Result], table: str) -> Result:
    """Apply a change to a table's entry in an external catalog, while holding that catalog's lock.

    Most catalogs can replace an entry only by dropping and recreating it, so without the lock the older of two
    concurrent changes could win.
    """
    with stores.warm.transaction("register", table, lock_timeout_ms=1000 * FOLLOW_SECONDS) as connection:
        take_advisory_lock(connection, Lock.EXTERNAL_CATALOG.format(catalog_name))
        return change(table)


def _open_catalog(stores: Stores, name: str, namespace: str) -> ExternalCatalog:
    from tiering.stores.lake.registered import ExternalCatalog  # imports PyIceberg

    return ExternalCatalog(name, namespace, stores.lake, stores.iceberg_catalogs)


def _change_each_table(stores: Stores, catalog_name: str, change: Callable[[str], str]) -> CatalogChanges:
    changes = CatalogChanges()
    for table in stores.lake.datasets():
        try:
            changes.outcomes[table] = _change_table(stores, catalog_name, change, table)
        except TieringError as exc:
            changes.problems.append(exc)
    return changes
