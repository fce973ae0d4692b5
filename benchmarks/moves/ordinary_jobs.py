"""Jobs of `child.py` that take an ordinary table's old rows to the lake: our command, and a script."""

from __future__ import annotations

import io
import time
from collections.abc import Callable
from typing import Any

BATCH_ROWS = 10_000
Found = dict[str, Any]


def _measured(work: Callable[[], int], servers: dict[str, int]) -> Found:
    from tiering.embedded.progress import measure_work

    def used() -> dict[str, float]:
        return {"client": time.process_time(), **{name: measure_work([pid])[0] for name, pid in servers.items()}}

    before = used()
    began = time.perf_counter()
    rows = work()
    seconds = time.perf_counter() - began
    return {"rows": rows, "seconds": seconds, "cpu": {name: total - before[name] for name, total in used().items()}}


def rows_to_lake(directory: str, servers: dict[str, int]) -> Found:
    """`tiering run to-cold`, after the same for a tiny table, which loads the libraries and compiled code."""
    from tests.support.setups.installation import NOW, Installation

    def move(dataset: str) -> int:
        ran = Installation(directory).ok("run", "to-cold", "--dataset", dataset, "--at", NOW, "--json")
        return sum(one["row_count"] for one in ran.json["receipts"] if one["transition"] == "warm-to-cold")

    move("tiny")
    return _measured(lambda: move("events"), servers)


def archive_script(values: dict[str, str], before: str, servers: dict[str, int]) -> Found:
    """SELECT a batch by keyset pagination, upload it as Parquet, DELETE it by key, and commit. Nothing is verified."""
    import boto3
    import psycopg2
    import pyarrow as pa
    import pyarrow.parquet as pq

    keys = {"aws_access_key_id": values["s3_access_key"], "aws_secret_access_key": values["s3_secret_key"]}
    s3 = boto3.client("s3", values["s3_region"], endpoint_url=values["s3_url"], **keys)
    types = {"id": pa.int64(), "customer_id": pa.int64(), "kind": pa.string(), "n": pa.int32(), "payload": pa.string()}
    schema = pa.schema(types | {"created_at": pa.timestamp("us", "UTC")})
    connection = psycopg2.connect(values["hot_pg_url"])

    def archive(table: str) -> int:
        select = f"""SELECT id, customer_id, kind, n, payload::text, created_at FROM {table}
                     WHERE id > %s AND created_at < %s ORDER BY id LIMIT %s"""
        count = last = 0
        while True:
            with connection, connection.cursor() as cursor:
                cursor.execute(select, (last, before, BATCH_ROWS))
                if not (columns := list(zip(*cursor.fetchall(), strict=True))):
                    return count
                pq.write_table(pa.table(columns, schema=schema), file := io.BytesIO(), compression="zstd")
                s3.put_object(Bucket=values["lake_bucket"], Key=f"{table}/{last}.parquet", Body=file.getvalue())
                cursor.execute(f"DELETE FROM {table} WHERE id = ANY(%s)", (list(columns[0]),))
                count = count + cursor.rowcount
                last = columns[0][-1]

    archive("tiny")
    return _measured(lambda: archive("events"), servers)
