"""Register the lake's tables in an external Iceberg catalog, such as Glue (for Athena), Hive or REST.

Only the current metadata location is registered. After a commit, that catalog is stale until this runs again.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyiceberg.catalog import Catalog, load_catalog
from pyiceberg.exceptions import NoSuchTableError

from tiering import errors

_HINT = "Configure the catalog for pyiceberg, with PYICEBERG_CATALOG__NAME__TYPE=glue or in ~/.pyiceberg.yaml."


def register_tables(name: str, namespace: str, locations: Mapping[str, str]) -> dict[str, str]:
    """Point an external catalog at the tables' current metadata, creating the namespace if needed.

    `locations` maps each table to its metadata location.

    Returns:
        Table → "registered", "refreshed" or "unchanged". A refreshed table is briefly absent from the catalog.

    Raises:
        SettingsError: the catalog is not configured.
        StoreUnavailable: the catalog is unreachable or rejects the request.
    """
    try:
        catalog = load_catalog(name)
    except (ValueError, ImportError) as exc:
        raise errors.SettingsError("open catalog", name, " ".join(str(exc).split()), _HINT) from exc
    try:
        catalog.create_namespace_if_not_exists(namespace)
        return {table: _register_table(catalog, (namespace, table), location) for table, location in locations.items()}
    except Exception as exc:  # each catalog type raises its own driver's exceptions
        raise errors.StoreUnavailable("register tables in", name, f"{type(exc).__name__}: {exc}", _HINT) from exc


def _register_table(catalog: Catalog, table: tuple[str, str], location: str) -> str:
    try:
        if catalog.load_table(table).metadata_location == location:
            return "unchanged"
        catalog.drop_table(table)  # drops only the catalog entry, not files or metadata
        outcome = "refreshed"
    except NoSuchTableError:
        outcome = "registered"
    catalog.register_table(table, location)
    return outcome
