"""The interface of scratch servers: temporary servers for test restores and drills, isolated from everything live.

They listen on a free port of 127.0.0.1, use a private directory, have no archiving or replication slots, and are always
stopped by their PID on exit. `tiering/embedded/scratch/` implements them.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
from urllib.parse import quote

from pydantic import SecretStr


@dataclass(frozen=True, slots=True)
class ScratchServer:
    """A PostgreSQL server on a restored directory: recovered, promoted, and open only to its owner.

    Attributes:
        user: a superuser.
    """

    directory: Path
    port: int
    user: str
    password: SecretStr

    def url(self, database: str = "postgres") -> SecretStr:
        """Return the URL of a database; an empty name is omitted."""
        user, password = quote(self.user, safe=""), quote(self.password.get_secret_value(), safe="")
        return SecretStr(f"postgresql://{user}:{password}@127.0.0.1:{self.port}/{quote(database, safe='')}")


class ScratchPostgres(Protocol):
    """Starts PostgreSQL on restored directories."""

    def directory(self) -> AbstractContextManager[Path]:
        """Create an empty private directory that the server can read, and delete it on exit."""

    def start(self, directory: Path, superuser: str) -> AbstractContextManager[ScratchServer]:
        """Start a server on a restored directory, wait until recovery is complete, and shut it down cleanly on exit.

        Background workers of extensions are disabled, so that restored jobs do not run. The directory must be inside
        one from `directory()`; `superuser` is the role that initialized the cluster.

        Raises:
            VerificationError: recovery failed; the message has the end of the server's log.
        """
