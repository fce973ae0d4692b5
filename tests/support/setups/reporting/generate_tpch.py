"""Write TPC-H's tables and queries to a DuckDB file: `generate_tpch.py FILE SCALE`. It needs a process of its own."""

import sys

from tests.support.duckdb_extensions import connect

if __name__ == "__main__":
    file, scale = sys.argv[1:]
    with connect("tpch", file=file, threads=1) as engine:
        engine.execute(f"CALL dbgen(sf = {float(scale)})")
        engine.execute("CREATE SCHEMA benchmark; CREATE TABLE benchmark.queries AS FROM tpch_queries()")
