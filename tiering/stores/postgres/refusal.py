"""Recognize a PostgreSQL server that refuses connections because it is fenced, and connect to it anyway.

The fence adds a library that does not exist to `session_preload_libraries`, so every login fails with that library's
name. Unlike a read-only default, this cannot be overridden by a session without the privilege to set that parameter.
Unlike a connection limit or a revoked privilege, it is not replicated to the standby that is about to be promoted.
Replication connections do not load these libraries, so they continue.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import psycopg2

PARAMETER = "session_preload_libraries"
REFUSAL = "this server is fenced, see tiering regions"
"""The name of the missing library, which clients see in their error message. It is stored, and must not change."""


def open_past_fence[Opened](connect: Callable[[Mapping[str, Any]], Opened], parameters: Mapping[str, Any]) -> Opened:
    """Call `connect` with the connection parameters, and again with a startup option if the fence refuses the login."""
    try:
        return connect(parameters)
    except psycopg2.OperationalError as exc:
        if REFUSAL not in str(exc):
            raise
    return connect({**parameters, "options": f"{parameters.get('options', '')} -c {PARAMETER}="})
