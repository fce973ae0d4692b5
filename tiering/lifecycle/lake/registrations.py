"""Register the lake in external catalogs, and remember those, so that each sweep refreshes them before it deletes."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tiering.errors import SettingsError, TieringError
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.marks import LAKE
from tiering.stores.ledger import registrations
from tiering.stores.opening import Stores

if TYPE_CHECKING:
    from tiering.stores.lake.registered import ExternalCatalog

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CatalogChanges:
    """The outcome for each table, and the errors of the others."""

    outcomes: dict[str, str] = field(default_factory=dict)
    problems: list[TieringError] = field(default_factory=list)


def register_lake(stores: Stores, catalog_name: str, namespace: str) -> CatalogChanges:
    """Register or refresh every table. A namespace that accepts none of them is not remembered.

    Raises:
        NotOwner, NotReconciled: this database's pointers may be outdated, as those of a staging copy are.
    """
    catalog = _open_catalog(stores, catalog_name, namespace)
    marks.require_reconciled(stores, "lake register", needs=[LAKE])
    # An engine that uses the external catalog must not be able to delete the table's files.
    for table in stores.lake.datasets():
        stores.lake.forbid_purge(table)
    changes = _change_each_table(stores, catalog.register)
    if changes.outcomes or not changes.problems:
        registrations.add_registration(stores.warm, catalog_name, namespace)
    return changes


def unregister_lake(stores: Stores, catalog_name: str, namespace: str) -> CatalogChanges:
    """Stop refreshing a catalog, even one that no longer exists, and remove the lake's tables from it."""
    registrations.remove_registration(stores.warm, catalog_name, namespace)
    return _change_each_table(stores, _open_catalog(stores, catalog_name, namespace).unregister)


def refresh_catalogs(stores: Stores) -> list[TieringError]:
    """Refresh every remembered catalog that is configured in this process, and return the errors."""
    problems: list[TieringError] = []
    for catalog_name, namespace in registrations.list_registrations(stores.warm):
        try:
            problems += _change_each_table(stores, _open_catalog(stores, catalog_name, namespace).register).problems
        except SettingsError as exc:  # its owner may refresh it from another machine
            log.warning("catalog %s is not refreshed: %s", catalog_name, exc)
        except TieringError as exc:
            problems.append(exc)
    return problems


def _open_catalog(stores: Stores, name: str, namespace: str) -> ExternalCatalog:
    from tiering.stores.lake.registered import ExternalCatalog  # imports PyIceberg

    return ExternalCatalog(name, namespace, stores.lake)


def _change_each_table(stores: Stores, change: Callable[[str], str]) -> CatalogChanges:
    changes = CatalogChanges()
    for table in stores.lake.datasets():
        try:
            changes.outcomes[table] = change(table)
        except TieringError as exc:
            changes.problems.append(exc)
    return changes
