"""Remove the environment variables with which libpq would override the database's time zone and date style."""

from __future__ import annotations

import os


def ignore_client_times() -> None:
    """Unset PGTZ and PGDATESTYLE. Call this only in a process of Tiering's own, before it connects.

    No connection parameter overrides them, and a session that received them cannot find out the database's values.
    """
    for name in ("PGTZ", "PGDATESTYLE"):
        os.environ.pop(name, None)
