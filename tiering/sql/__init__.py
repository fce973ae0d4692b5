"""The SQL scripts that create Tiering's schemas, metadata tables and functions in PostgreSQL.

The script `schemas` runs first, in both the hot and the warm database. The `ledger` scripts then run in the warm
database, in order of version, to create and upgrade Tiering's metadata tables (the ledger).
"""

from __future__ import annotations

from importlib.resources import files

LEDGER_VERSION = 8
"""The ledger's schema version that this program reads and writes: the last revision in `stores/ledger/migrations`."""


def read(name: str) -> str:
    """Return the text of one script, such as `schemas` or `ledger_8`."""
    return files(__name__).joinpath(f"{name}.sql").read_text(encoding="utf-8")
