"""The interface for starting scratch servers: temporary database servers on which restores are tested.

They are isolated from production: they listen on a free port of 127.0.0.1, use a private directory, and have no
archiving or replication slots. They are always stopped by their PID on exit. `tiering/embedded/scratch/` implements the
interface.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
from urllib.parse import quote

from pydantic import SecretStr

SESSION_OPTIONS = (
    "-c statement_timeout=0 -c lock_timeout=0 -c idle_session_timeout=0 -c default_transaction_read_only=off"
    " -c role=none -c search_path=pg_catalog -c session_preload_libraries= -c local_preload_libraries= -c TimeZone=UTC"
)
"""Connection options that override the settings of restored databases and roles that could make a check fail."""


@dataclass(frozen=True, slots=True)
class ScratchServer:
    """A temporary PostgreSQL server that runs on a restored data directory.

    It has finished recovery and been promoted, and only the code that started it can log in.

    Attributes:
        user: The name of a superuser.
        database: The name of a database that accepts connections.
    """

    directory: Path
    port: int
    user: str
    password: SecretStr
    database: str = "postgres"

    def url(self, database: str | None = None) -> SecretStr:
        """Return the URL of a database on this server, by default `self.database`. With an empty name, the URL has
        none.
        """
        database = self.database if database is None else database
        user = quote(self.user, safe="")
        password = quote(self.password.get_secret_value(), safe="")
        return SecretStr(f"postgresql://{user}:{password}@127.0.0.1:{self.port}/{quote(database, safe='')}")


class ScratchPostgres(Protocol):
    """The interface for starting temporary PostgreSQL servers on restored data directories."""

    def directory(self) -> AbstractContextManager[Path]:
        """Create an empty private directory that the server can read, and delete it on exit."""

    def start(
        self, directory: Path, superuser: str, databases: Sequence[str] = ()
    ) -> AbstractContextManager[ScratchServer]:
        """Start a server on a restored directory, wait until recovery is complete, and shut it down cleanly on exit.

        Background workers of extensions are disabled, so that restored jobs do not run. The directory must be inside
        one from `directory()`; `superuser` must be allowed to log in. `databases` are tried if the default ones refuse.

        Raises:
            VerificationError: recovery failed; the message has the end of the server's log.
        """
