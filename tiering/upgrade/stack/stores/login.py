"""Log in to the SecantusDB server that a migration has started."""

from __future__ import annotations

import contextlib
from typing import Any

from tiering.embedded.mongo import USER
from tiering.embedded.state import StackState


def find_url(state: StackState, port: int) -> str | None:
    """Return a URL with a login that the old SecantusDB server accepts, or None if it does not answer yet."""
    from pymongo import MongoClient
    from pymongo.errors import PyMongoError

    passwords = [state.secret("mongo"), state.former_secret("mongo")]
    logins = [f"{USER}:{password}@" for password in passwords if password]
    for login in logins if (state.directory / "mongo" / "has-user").exists() else [""]:
        url = f"mongodb://{login}127.0.0.1:{port}/admin?directConnection=true"
        with contextlib.suppress(PyMongoError), MongoClient[dict[str, Any]](url, timeoutMS=2000) as client:
            client.list_database_names()
            return url
    return None
