"""How others move rows, as jobs of `child.py`: DuckDB, rivet, pandas and `psql`."""

from __future__ import annotations

import os
import subprocess
import time
from pathlib import Path
from typing import Any

from tests.support import duckdb_extensions

Found = dict[str, Any]


def duckdb(environment: dict[str, str], table: str, out: str) -> Found:
    """DuckDB's own way from PostgreSQL to Parquet, with its defaults."""
    os.environ.update(environment)  # its libpq reads the password from here
    connection = duckdb_extensions.connect("postgres_scanner")
    schema, name = table.split(".")
    began = time.perf_counter()
    (rows,) = connection.execute(
        f"COPY (SELECT * FROM postgres_scan('', '{schema}', '{name}')) TO '{out}' (FORMAT parquet, COMPRESSION zstd)"
    ).fetchall()[0]
    seconds = time.perf_counter() - began
    return {"seconds": seconds, "rows": rows, "bytes": Path(out).stat().st_size}


def rivet(program: str, environment: dict[str, str], table: str, directory: str) -> Found:
    """`rivet run --validate`: the table to Parquet in a local directory, its own defaults for that."""
    config = Path(directory) / "rivet.yaml"
    config.write_text(RIVET.format(table=table, directory=directory))
    began = time.perf_counter()
    told = run_program([program, "run", "--config", str(config), "--validate"], environment, directory)
    seconds = time.perf_counter() - began
    files = list(Path(directory).rglob("*.parquet"))
    import pyarrow.parquet as pq

    rows = sum(pq.ParquetFile(file).metadata.num_rows for file in files)
    assert rows, f"rivet wrote no rows:\n{told}"
    return {"seconds": seconds, "rows": rows, "bytes": sum(file.stat().st_size for file in files)}


RIVET = """\
source:
  type: postgres
  url_env: RIVET_SOURCE_URL
exports:
  - name: bars
    table: {table}
    mode: full
    format: parquet
    compression: zstd
    destination:
      type: local
      path: {directory}/out
"""


def pandas(url: str, table: str, rows: int, out: str) -> Found:
    """Chunked pandas.read_sql into one Parquet file: what people write first."""
    import pandas as pd
    import pyarrow as pa
    import pyarrow.parquet as pq
    import sqlalchemy

    engine = sqlalchemy.create_engine(url.replace("postgresql://", "postgresql+psycopg2://", 1))
    began = time.perf_counter()
    writer = None
    count = 0
    with engine.connect().execution_options(stream_results=True, max_row_buffer=100_000) as connection:
        for frame in pd.read_sql(sqlalchemy.text(f"SELECT * FROM {table} LIMIT {rows}"), connection, chunksize=100_000):
            part = pa.Table.from_pandas(frame, preserve_index=False)
            if writer is None:
                # Each chunk's decimals would be as wide as its widest value, and no file may mix them.
                wide = [f.with_type(pa.decimal128(18, f.type.scale)) if pa.types.is_decimal(f.type) else f
                        for f in part.schema]  # fmt: skip
                writer = pq.ParquetWriter(out, pa.schema(wide), compression="zstd")
            writer.write_table(part.cast(writer.schema))
            count += len(frame)
    if writer is not None:
        writer.close()
    return {"seconds": time.perf_counter() - began, "rows": count, "bytes": Path(out).stat().st_size}


def pipe(program: str, source: dict[str, str], source_table: str, target: dict[str, str], target_table: str) -> Found:
    """`psql | psql`: binary COPY through a pipe of the kernel."""
    quiet = [program, "-X", "-v", "ON_ERROR_STOP=1", "-c"]
    began = time.perf_counter()
    with subprocess.Popen(
        [*quiet, f"COPY {source_table} TO STDOUT (FORMAT binary)"], env={**os.environ, **source}, stdout=subprocess.PIPE
    ) as out:
        told = subprocess.run(
            [*quiet, f"COPY {target_table} FROM STDIN (FORMAT binary)"],
            env={**os.environ, **target},
            stdin=out.stdout,
            capture_output=True,
            text=True,
            check=True,
        )
    seconds = time.perf_counter() - began
    assert out.returncode == 0, "psql could not read"
    return {"seconds": seconds, "rows": int(told.stdout.split()[-1])}


def run_program(arguments: list[str], environment: dict[str, str], directory: str) -> str:
    """Run a program that has to succeed; return what it said."""
    done = subprocess.run(
        arguments, env={**os.environ, **environment}, cwd=directory, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr
