"""A lake and a vault in directories, with a log of what is read from the vault."""

from __future__ import annotations

import hashlib
import io
import os
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import KEY
from tiering.backup.catalogue import Catalogue
from tiering.backup.lake.take import take_inventory
from tiering.backup.vault.encrypted import Keyring, Vault

START = datetime(2024, 3, 4, tzinfo=UTC)


def put_random(bucket, key, size):
    data = hashlib.shake_128(key.encode()).digest(size)
    bucket.put_new(key, io.BytesIO(data), size, hashlib.sha256(data).hexdigest())


@dataclass(frozen=True)
class LoggedObjects(DirectoryObjects):
    fetched: list[str] = field(default_factory=list)

    def fetch(self, key, file, version_id=""):
        self.fetched.append(key)
        super().fetch(key, file, version_id)


class SmallLake:
    def __init__(self, directory):
        self.bucket = DirectoryObjects(directory / "lake")
        self.stored = LoggedObjects(directory / "vault")
        self.vault = Vault(self.stored, Keyring(KEY))
        self.now = START

    @property
    def catalogue(self):
        """A catalogue that has read nothing, as in a new run."""
        return Catalogue(self.vault)

    def take(self, *new_keys):
        """Add small objects, which then share one chunk, and take the next hour's backup."""
        for key in new_keys:
            put_random(self.bucket, key, 1000)
        self.now += timedelta(hours=1)
        return take_inventory(self.catalogue, {"lake": self.bucket}, dict, self.now)

    def pop_reads(self, part):
        """Return the names with this part that were read since the last call."""
        names = [name for name in self.stored.fetched if part in name]
        self.stored.fetched.clear()
        return names

    def damage(self, name):
        path = self.stored.root / name
        body = bytearray(path.read_bytes())
        body[-1] ^= 1
        path.write_bytes(body)

    def age_chunks(self):
        """Retention never deletes new chunks."""
        for path in (self.stored.root / "chunks").rglob("*"):
            os.utime(path, (0, 0))
