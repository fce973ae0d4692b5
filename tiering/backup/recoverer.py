"""The port of a recovery: what drills and real recoveries ask of each kind of store, with the contract in prose.

`recover.py` in each folder here is an implementation, over the backups of its store.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.model.backup import CatalogueEntry, StoreName
from tiering.model.recovery import Beat, Defect, Window


@dataclass(frozen=True, slots=True)
class Restored:
    """A store brought back on servers of its own, up and ready.

    Attributes:
        at: the moment it was brought back to, as asked for, or that of its snapshot.
        url: of the server; for PostgreSQL and MongoDB without a database.
        directory: of files that were brought back; None for servers.
        facts: what else its probes need.
    """

    store: StoreName
    source: str
    at: datetime
    url: SecretStr
    directory: Path | None
    backup_id: str
    facts: Mapping[str, object] = field(default_factory=dict)


class Recoverer(ABC):
    """One source of one store, seen from the backup bucket alone."""

    catalogue: Catalogue
    store: StoreName
    source: str

    @property
    def subject(self) -> str:
        """Name it in errors and defects."""
        return f"{self.store}/{self.source}"

    def newest(self) -> CatalogueEntry:
        """Return the newest backup of any kind.

        Raises:
            NotFound: there is none.
        """
        return self.catalogue.usable(self.store, self.source)[-1]

    def window(self) -> Window:
        """Say which moments can be brought back: those of the snapshots, and none between, where a store has no log.

        Raises:
            NotFound: none.
        """
        moments = tuple(sorted(entry.backup.began_at for entry in self.catalogue.usable(self.store, self.source)))
        return Window(self.store, self.source, moments[0], moments[-1], moments)

    @abstractmethod
    def restore(self, at: datetime) -> AbstractContextManager[Restored]:
        """Bring a moment back on servers of its own, isolated, and end them when the body is left.

        Raises:
            NotFound: a backup or a piece of the log is missing.
            CorruptCopy: a stored byte is not what was written.
            KeyMissing: it was sealed with a key that is not here.
            PermanentError: the moment cannot be reached; nothing else was restored in its place.
        """

    @abstractmethod
    def check(self, restored: Restored) -> Sequence[Defect]:
        """Look into a restored store as its own tools do, and count what the backup said is there."""

    def beats(self, restored: Restored, site: Mapping[str, str]) -> list[Beat] | None:
        """Read the heartbeats; None: this store keeps none that count."""
        return None

    def shapes(self, restored: Restored, site: Mapping[str, str]) -> Mapping[str, Mapping[str, str]]:
        """Describe it as `recovery/shapes.py` described the primary, by the same names; where it has shapes."""
        return {}

    def shown(self, place: str) -> str:
        """Write a place without a password."""
        parts = urlsplit(place)
        return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() if "://" in place else place

    @abstractmethod
    def occupant(self, place: str) -> str:
        """Say what lives in a place, e.g. "a server with 3 databases"; empty: nothing, it may be written to."""

    @abstractmethod
    def recover(self, at: datetime, place: str, *, is_approved: bool) -> str:
        """Bring a moment back into a place, verify it there, and say what was done.

        Raises:
            HeldError: something lives there, and nobody approved.
            TieringError: as `restore`.
        """
