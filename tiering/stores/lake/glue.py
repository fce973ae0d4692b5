"""Point a table in AWS Glue at new Iceberg metadata, without recreating the table.

Lake Formation's grants do not survive the deletion of a table, and neither do its owner's descriptions and parameters.
"""

from __future__ import annotations

from typing import Any, cast

from pyiceberg.catalog import METADATA_LOCATION, PREVIOUS_METADATA_LOCATION
from pyiceberg.catalog.glue import (
    GLUE_SKIP_ARCHIVE,
    GLUE_SKIP_ARCHIVE_DEFAULT,
    ICEBERG_FIELD_CURRENT,
    ICEBERG_FIELD_ID,
    GlueCatalog,
)
from pyiceberg.utils.properties import property_as_bool

_Table = dict[str, Any]


def update_glue_table(catalog: GlueCatalog, identifier: tuple[str, str], location: str) -> None:
    """Change the metadata location and the columns of an existing table. A concurrent change makes this fail."""
    client = _UpdatingClient(catalog)
    GlueCatalog(catalog.name, cast(Any, client), **catalog.properties).register_table(identifier, location)


class _UpdatingClient:
    """A Glue client that updates the existing table when it is asked to create one.

    PyIceberg cannot overwrite a Glue table, and offers no other way to convert Iceberg's columns to Glue's.
    """

    def __init__(self, catalog: GlueCatalog) -> None:
        self._client: Any = catalog.glue
        self._skips_archive = property_as_bool(catalog.properties, GLUE_SKIP_ARCHIVE, GLUE_SKIP_ARCHIVE_DEFAULT)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def create_table(self, **request: Any) -> None:
        database = request["DatabaseName"]
        old_table = self._client.get_table(DatabaseName=database, Name=request["TableInput"]["Name"])["Table"]
        # UpdateTable clears every field that it is not given, and rejects those that only Glue may set.
        writable_fields = self._client.meta.service_model.shape_for("TableInput").members
        kept_fields = {name: value for name, value in old_table.items() if name in writable_fields}
        self._client.update_table(
            DatabaseName=database,
            TableInput=_merge_table(kept_fields, request["TableInput"]),
            VersionId=old_table["VersionId"],
            SkipArchive=self._skips_archive,
        )


def _merge_table(old: _Table, new: _Table) -> _Table:
    old_storage = old.get("StorageDescriptor", {})
    # A renamed column is also listed under its earlier names, with the same field ID. The current entry must win.
    old_columns = {_field_id(column): column for column in sorted(old_storage.get("Columns", ()), key=_is_current)}
    columns = []
    for column in new["StorageDescriptor"]["Columns"]:
        old_column = old_columns.get(_field_id(column)) or old_columns.get(column["Name"], {})
        parameters = old_column.get("Parameters", {}) | column["Parameters"]
        columns.append(column | old_column | {"Name": column["Name"], "Type": column["Type"], "Parameters": parameters})
    previous = {PREVIOUS_METADATA_LOCATION: old["Parameters"][METADATA_LOCATION]}
    return old | {
        "Parameters": old["Parameters"] | new["Parameters"] | previous,
        "StorageDescriptor": old_storage | new["StorageDescriptor"] | {"Columns": columns},
    }


def _is_current(column: _Table) -> bool:
    return bool(column.get("Parameters", {}).get(ICEBERG_FIELD_CURRENT) != "false")


def _field_id(column: _Table) -> str:
    """Return a column's Iceberg field ID, which survives a rename, or its name if an edit has removed the ID."""
    return str(column.get("Parameters", {}).get(ICEBERG_FIELD_ID, column["Name"]))
