"""DuckDB as another program would use it on the lake: through the Iceberg metadata, without the ledger."""

import pytest

from tiering.query.stores.duck import Connection, _extension_path, duckdb_connection
from tiering.stores.ports import Bucket


def has_extension_wheels() -> bool:
    """Return whether the tests' extensions are installed for this DuckDB. `make newest` has none of them."""
    return all(map(_extension_path, ("httpfs", "avro", "iceberg")))


def require_extension_wheels() -> None:
    if not has_extension_wheels():
        pytest.skip("the extensions have no wheels for this DuckDB")


def iceberg_reader(objects: Bucket) -> Connection:
    require_extension_wheels()
    return duckdb_connection(objects, extensions=("httpfs", "avro", "iceberg"))  # in this order: iceberg needs avro
