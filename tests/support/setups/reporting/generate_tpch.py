"""Write TPC-H's tables and queries to a DuckDB file: `generate_tpch.py FILE SCALE`.

The extension has no wheel for DuckDB 2, so this runs in its own process, with the older DuckDB that make installs.
"""

import importlib.resources
import sys

import duckdb

if __name__ == "__main__":
    file, scale = sys.argv[1:]
    extensions = importlib.resources.files("duckdb_extension_tpch") / "extensions" / f"v{duckdb.__version__}"
    with duckdb.connect(file, config={"autoinstall_known_extensions": False, "threads": 1}) as engine:
        engine.execute("SET enable_progress_bar = false")
        engine.load_extension(str(extensions / "tpch.duckdb_extension"))
        engine.execute(f"CALL dbgen(sf = {float(scale)})")
        engine.execute("CREATE SCHEMA benchmark; CREATE TABLE benchmark.queries AS FROM tpch_queries()")
