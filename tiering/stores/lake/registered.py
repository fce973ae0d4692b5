"""Register Tiering's Iceberg tables in an external catalog, such as Glue (for Athena), Hive or a REST catalog.

A catalog entry points to one metadata file, so it must be refreshed after each commit. This module never deletes files.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from pydantic import SecretStr
from pyiceberg.catalog import Catalog, list_catalogs, load_catalog
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.exceptions import NoSuchNamespaceError, NoSuchTableError, NotInstalledError, TableAlreadyExistsError
from sqlalchemy import inspect

from tiering import errors
from tiering.model.catalogs import parse_catalogs
from tiering.stores.lake.catalog import CATALOG, CATALOG_SCHEMA, NAMESPACE
from tiering.stores.lake.tables import IcebergLake

_HINT = "Configure the catalog in `.env`, for example with TIERING_ICEBERG_CATALOGS={}.type=glue."


class ExternalCatalog:
    """Registers Tiering's Iceberg tables in one namespace of an external catalog.

    The catalog is configured in `setting`, which is the value of TIERING_ICEBERG_CATALOGS, or for PyIceberg itself.

    Raises:
        SettingsError: The catalog is not configured, or is Tiering's own catalog.
        StoreUnavailable: The catalog is unreachable or rejects a request. Any method can raise this.
        AlreadyExists: An unrelated table has the same name, and was left unchanged. Any method can raise this.
    """

    def __init__(self, name: str, namespace: str, lake: IcebergLake, setting: SecretStr | None = None) -> None:
        self._name = name
        self._namespace = namespace
        self._lake = lake
        with _map_errors("open catalog", name):
            try:
                properties = parse_catalogs(setting.get_secret_value() if setting else "").get(name.lower(), {})
                self._catalog = load_catalog(name, **properties)
            except (ValueError, ImportError, NotInstalledError) as exc:
                raise errors.SettingsError(
                    "open catalog", name, " ".join(str(exc).split()), _HINT.format(name)
                ) from exc
            if namespace == NAMESPACE and _is_own_catalog(self._catalog):
                cause = "this is the lake's own catalog, which Tiering already keeps up to date"
                raise errors.SettingsError(
                    "change catalog", name, cause, "Specify an external Iceberg catalog instead."
                )

    def register(self, table: str) -> str:
        """Point a table's entry at its current metadata. Return "registered", "refreshed" or "unchanged"."""
        identifier = (self._namespace, table)
        location = self._lake.metadata_location(table)
        with _map_errors("register", self._full_name(table)):
            old_location = self._read_entry(table)
            if old_location == location:
                return "unchanged"
            if old_location is None:
                self._catalog.create_namespace_if_not_exists(self._namespace)
                self._catalog.register_table(identifier, location)
                return "registered"
            if not self._update_entry(table, location):
                # `drop_table` removes only the entry. Unlike `purge_table`, it deletes no file.
                self._catalog.drop_table(identifier)
                self._catalog.register_table(identifier, location)
            return "refreshed"

    def can_update(self, table: str | None) -> bool:
        """Return whether the catalog is known to refresh an entry without dropping it.

        Servers of one type differ, so this is tried on `table`, which must be registered.
        """
        from pyiceberg.catalog.glue import GlueCatalog  # imports boto3

        if isinstance(self._catalog, GlueCatalog):
            return True
        if table is None:
            return False
        with _map_errors("register", self._full_name(table)):
            return self._update_entry(table, self._lake.metadata_location(table))

    def read_state(self, table: str) -> str:
        """Compare a table's entry with the table. Return "current", "absent", "behind" or "unreadable"."""
        # The table is read before and after the entry, because a move may commit and refresh it in between.
        location = self._lake.metadata_location(table)
        with _map_errors("read", self._full_name(table)):
            entry = self._read_entry(table)
        if entry is None:
            return "absent"
        if entry in (location, self._lake.metadata_location(table)):
            return "current"
        return "behind" if entry else "unreadable"

    def _update_entry(self, table: str, location: str) -> bool:
        """Point an existing entry at a metadata file. Return False if the catalog cannot do that in place."""
        from pyiceberg.catalog.glue import GlueCatalog  # imports boto3

        from tiering.stores.lake.glue import update_glue_table

        identifier = (self._namespace, table)
        if isinstance(self._catalog, GlueCatalog):
            update_glue_table(self._catalog, identifier, location)
            return True
        with suppress(NotImplementedError, TableAlreadyExistsError):  # only newer REST catalogs can overwrite
            self._catalog.register_table(identifier, location, overwrite=True)
            return True
        return False

    def unregister(self, table: str) -> str:
        """Remove a table's entry. Return "unregistered" or "absent"."""
        with _map_errors("unregister", self._full_name(table)):
            if self._read_entry(table) is None:
                return "absent"
            self._catalog.drop_table((self._namespace, table))
            return "unregistered"

    def _read_entry(self, table: str) -> str | None:
        """Return the metadata location that the external catalog has for a table.

        Return None if the table is not registered, and an empty string if the metadata file has been deleted.
        """
        try:
            entry = self._catalog.load_table((self._namespace, table))
        except NoSuchTableError, NoSuchNamespaceError:
            return None
        except FileNotFoundError as exc:
            # The sweep may have deleted the metadata that a stale entry points to. The path in the message then shows
            # whose table it was, but not every file system includes the path.
            names_file = ".metadata.json" in str(exc)
            if names_file and f"/{self._lake.metadata_prefix(table)}" not in str(exc):
                raise self._foreign_table_error(table, f"which cannot be read: {exc}") from exc
            return ""
        if not self._lake.is_same_table(table, entry.metadata):
            raise self._foreign_table_error(table, f"at {entry.metadata.location}")
        return entry.metadata_location

    def _foreign_table_error(self, table: str, detail: str) -> errors.AlreadyExists:
        cause = f"the name belongs to another table, {detail}"
        return errors.AlreadyExists("change", self._full_name(table), cause, "Use another --namespace.")

    def _full_name(self, table: str) -> str:
        return f"{self._name}.{self._namespace}.{table}"


def has_configured_catalog(setting: SecretStr | None) -> bool:
    """Return whether TIERING_ICEBERG_CATALOGS or PyIceberg's configuration names a catalog."""
    return bool(setting or list_catalogs())


def _is_own_catalog(catalog: Catalog) -> bool:
    """Return whether a catalog is Tiering's own, where dropping an entry would lose the only reference to a table."""
    if not isinstance(catalog, SqlCatalog) or catalog.name != CATALOG:
        return False
    return inspect(catalog.engine).default_schema_name == CATALOG_SCHEMA


@contextmanager
def _map_errors(operation: str, subject: str) -> Iterator[None]:
    try:
        yield
    except errors.TieringError:
        raise
    except Exception as exc:  # each catalog type raises its own driver's exceptions
        hint = "Check that the catalog is reachable, and that its configuration may read the lake's bucket."
        raise errors.StoreUnavailable(operation, subject, f"{type(exc).__name__}: {exc}", hint) from exc
