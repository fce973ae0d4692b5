"""A vault in a directory, snapshots of a single file, and empty Redis servers."""

from contextlib import contextmanager

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import KEY
from tests.support.setups.redis_backup import EMPTY
from tiering.backup.catalogue import Catalogue
from tiering.backup.files.take import SnapshotSources, take_snapshot
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded.scratch.redis import scratch_redis
from tiering.model.backup import StoreName


def open_catalogue(directory):
    return Catalogue(Vault(DirectoryObjects(directory), Keyring(KEY)))


def snapshot_report(catalogue, directory, text, at, store=StoreName.APPLICATION_DATA, source="main"):
    """Write the file `report`, and back up its directory."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "report").write_text(text)
    return take_snapshot(catalogue, store, SnapshotSources({"": directory}), at, source=source)


@contextmanager
def empty_redis(directory, *slot_ranges):
    """Yield the URLs of a cluster with one master for each inclusive range, or that of a standalone server."""
    snapshot = directory / "empty.rdb"
    snapshot.write_bytes(EMPTY)
    with scratch_redis([snapshot] * max(1, len(slot_ranges)), [[slots] for slots in slot_ranges]) as urls:
        yield urls
