"""Have pgBackRest restore a backup's files into one directory, tablespaces included."""

from __future__ import annotations

from pathlib import Path

from tiering.backup.postgres.pgbackrest.records import repository_of
from tiering.model.backup import Backup
from tiering.stores.postgres.restore_settings import allow_in_place_tablespaces, detach_from_archive
from tiering.stores.temporary import temporary_directory


def restore_files(backup: Backup, into: Path) -> None:
    """Restore a pgBackRest backup into an empty directory, configured so that it does not use the repository."""
    # pgBackRest does not put tablespaces inside the data directory, so both are moved afterwards.
    with temporary_directory(".tiering-pgbackrest-", into.resolve()) as temp_dir:
        data_dir = Path(temp_dir) / "data"
        data_dir.mkdir(mode=0o700)
        repository_of(backup).restore(str(backup.facts["label"]), data_dir, Path(temp_dir))
        detach_from_archive(data_dir)
        # With this file, PostgreSQL would link pg_tblspc to the primary's tablespace directories.
        (data_dir / "tablespace_map").unlink(missing_ok=True)
        links = [path for path in (data_dir / "pg_tblspc").iterdir() if path.is_symlink()]
        for link in links:
            tablespace = link.resolve()
            assert tablespace.is_relative_to(temp_dir), tablespace
            link.unlink()
            tablespace.rename(link)
        if links:
            allow_in_place_tablespaces(data_dir)

        # PG_VERSION goes last, so that no server starts on a part of the files.
        for path in sorted(data_dir.iterdir(), key=lambda path: path.name == "PG_VERSION"):
            path.rename(into / path.name)
