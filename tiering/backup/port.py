"""The port of backups: what commands, tasks and drills ask of each kind of store, with the contract in prose.

`postgres.py`, `mongo.py`, `redis.py`, `lake.py` and `files.py` are the implementations. A new store is one more.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.recoverer import Recoverer
from tiering.model.backup import Backup, BackupKind
from tiering.settings import Settings

LATEST = "latest"
IN_PLACE = "in-place"


@dataclass(frozen=True, slots=True)
class RestoreOrder:
    """What is to be brought back, and where to.

    Attributes:
        to: `latest`, an instant with time zone, or what else the store calls a moment.
        into: a directory for PostgreSQL, files and configuration; a URL for MongoDB, Redis and the lake, which may
            also be brought to its catalog in place (`IN_PLACE`).
        is_approved: what lives there may be replaced.
        backup_id: the backup to begin with; None: the newest fitting one.
    """

    source: str
    to: str
    into: str
    now: datetime
    is_approved: bool = False
    backup_id: str | None = None
    progress: Progress = lambda *_: None


class StoreBackups(ABC):
    """How one kind of store is backed up, looked after and brought back."""

    @abstractmethod
    def take(
        self, settings: Settings, catalogue: Catalogue, source: str, url: SecretStr, kind: BackupKind, now: datetime,
        progress: Progress,
    ) -> Backup:  # fmt: skip
        """Take one backup of one server.

        Raises:
            LeaseHeld: one is being taken now.
        """

    @abstractmethod
    def verify(self, catalogue: Catalogue, backup: Backup, now: datetime, progress: Progress) -> None:
        """Read every byte of a backup; mark it VERIFIED or FAILED.

        Raises:
            VerificationError, NotFound: what is wrong with it.
        """

    @abstractmethod
    def prove(
        self, catalogue: Catalogue, backup: Backup, now: datetime, scratch_dir: Path | None, progress: Progress
    ) -> None:
        """Start a server of its own on a backup and check the data; mark it PROVEN or FAILED.

        Raises:
            TieringError: what is wrong with it.
        """

    @abstractmethod
    def restore(self, settings: Settings, catalogue: Catalogue, order: RestoreOrder) -> str:
        """Bring a moment back; say what was done.

        Raises:
            BadArgument: `to` is no moment.
            NotFound: nothing leads there exactly; the reason says what does.
            HeldError: something lives there, and nobody approved.
            AlreadyExists: the directory is not empty.
        """

    @abstractmethod
    def recoverer(self, catalogue: Catalogue, source: str, scratch_dir: Path | None) -> Recoverer:
        """Make what drills and recoveries of several stores use."""

    def find_gaps(self, catalogue: Catalogue, newest: Backup) -> list[str]:
        """Find holes in the log of a source, from the bucket alone; none where a store has no log."""
        return []

    def find_log_problems(
        self, catalogue: Catalogue, newest: Backup, url: SecretStr, now: datetime, late: timedelta
    ) -> list[str]:
        """Look whether the log is whole and at most `late` behind its server."""
        return []
