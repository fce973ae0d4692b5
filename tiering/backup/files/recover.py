"""Directories as drills and recoveries see them: the newest snapshot before a moment, in a directory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.files import restore as restore_files
from tiering.backup.recoverer import Recoverer, Restored
from tiering.errors import HeldError, VerificationError
from tiering.model.backup import StoreName
from tiering.model.recovery import Defect
from tiering.stores.temporary import temporary_directory


@dataclass(frozen=True)
class FilesRecoverer(Recoverer):
    """See `Recoverer`. Places are directories.

    Attributes:
        store: APPLICATION_DATA or CONFIGURATION.
        scratch: where directories are restored meanwhile; None: the system's place.
    """

    catalogue: Catalogue
    store: StoreName
    source: str
    scratch: Path | None = None

    @contextmanager
    def restore(self, at: datetime) -> Iterator[Restored]:
        """See `Recoverer.restore`."""
        backup = self.catalogue.usable(self.store, self.source, at)[-1].backup
        with temporary_directory("tiering-files-", self.scratch) as home:
            into = Path(home) / "restored"
            done = restore_files.restore(self.catalogue.vault, backup, into, outside_links=True)
            facts = {"files": done.files, "bytes": done.size_bytes, "torn": len(done.torn)}
            yield Restored(
                self.store, self.source, backup.began_at, SecretStr(""), into, backup.backup_id, facts
            )  # fmt: skip

    def check(self, restored: Restored) -> Sequence[Defect]:
        """See `Recoverer.check`: the directory is read again and compared with the snapshot."""
        assert restored.directory is not None
        try:
            restore_files.check(self.catalogue.entry(restored.backup_id).backup, restored.directory)
        except VerificationError as exc:
            return (Defect("wrong_files", self.subject, str(exc)),)
        return ()

    def occupant(self, place: str) -> str:
        """See `Recoverer.occupant`."""
        path = Path(place)
        return f"a directory with {len(list(path.iterdir()))} entries" if path.is_dir() and any(path.iterdir()) else ""

    def recover(self, at: datetime, place: str, *, is_approved: bool) -> str:
        """See `Recoverer.recover`. What is in the directory is set aside, not overwritten."""
        backup = self.catalogue.usable(self.store, self.source, at)[-1].backup
        into, aside = Path(place), ""
        if occupant := self.occupant(place):
            if not is_approved:
                raise HeldError("recover", place, f"{occupant} is there", "Name an empty directory, or approve.")
            aside = f"{place.rstrip('/')}.before-{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
            into.rename(aside)
        done = restore_files.restore(self.catalogue.vault, backup, into)
        text = f"{done.files:,} files as of {backup.began_at:%Y-%m-%d %H:%M:%S} UTC, from {backup.backup_id}"
        text += f"; what was there is in {aside}" if aside else ""
        return text + (f"; links that lead out were left out: {', '.join(done.left_out[:5])}" if done.left_out else "")
