"""A DuckDB with extensions, for the tests and benchmarks that use it as another program would.

The extensions have no wheels for the DuckDB that Tiering requires, so `make test` installs an older one in a directory
of its own. A process can import only one of the two.
"""

import sys
from pathlib import Path
from typing import Any

PROJECT = Path(__file__).parents[2]
PACKAGES = PROJECT / ".venv" / "duckdb-extensions"


def connect(*extensions: str, file: str = ":memory:", **config: Any) -> Any:
    """Open a connection with these extensions loaded. The process must not have imported DuckDB before."""
    assert PACKAGES.is_dir(), f"{PACKAGES} is missing; `make test` installs it"
    sys.path.insert(0, str(PACKAGES))
    import duckdb

    connection = duckdb.connect(file, config={"autoinstall_known_extensions": False, **config})
    connection.execute("SET enable_progress_bar = false")
    for name in extensions:
        folder = PACKAGES / f"duckdb_extension_{name}" / "extensions" / f"v{duckdb.__version__}"
        connection.load_extension(str(folder / f"{name}.duckdb_extension"))
    return connection
