"""DuckDB as another program would use it on the lake: through the Iceberg metadata, without the ledger."""

from tiering.query.stores.duck import Connection, duckdb_connection
from tiering.stores.ports import Bucket


def iceberg_reader(objects: Bucket) -> Connection:
    return duckdb_connection(objects, extensions=("httpfs", "avro", "iceberg"))  # in this order: iceberg needs avro
