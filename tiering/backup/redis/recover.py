"""Redis as drills and recoveries see it: the newest snapshots before a moment, on servers of their own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.recoverer import Recoverer, Restored
from tiering.backup.redis import restore as restore_redis
from tiering.backup.redis.take import moment_of, snapshot_at
from tiering.backup.stores.redis.keys import count_keys
from tiering.model.backup import StoreName
from tiering.model.hash_slots import SLOTS
from tiering.model.recovery import Beat, Defect, Window
from tiering.stores.redis.slots import read_topology
from tiering.stores.servers.heartbeat import RedisBeats

BEATS_MAX = 10_000


@dataclass(frozen=True)
class RedisRecoverer(Recoverer):
    """See `Recoverer`. Places are URLs of a server, or of a node of a cluster.

    Attributes:
        servers: starts masters on snapshots.
        scratch: where snapshots are put meanwhile; None: the system's place.
    """

    catalogue: Catalogue
    source: str
    servers: restore_redis.Servers
    scratch: Path | None = None
    store: StoreName = StoreName.REDIS

    def window(self) -> Window:
        """See `Recoverer.window`: the moments of the backups, and none between."""
        usable = self.catalogue.usable(self.store, self.source)
        moments = tuple(sorted(moment_of(entry.backup) for entry in usable))
        return Window(self.store, self.source, moments[0], moments[-1], moments)

    @contextmanager
    def restore(self, at: datetime) -> Iterator[Restored]:
        """See `Recoverer.restore`."""
        backup = snapshot_at(self.catalogue, self.source, at)
        with restore_redis.load(self.catalogue, backup, self.servers, self.scratch) as copy:
            facts = {"keys": copy.keys, "expired": copy.expired, "is_cluster": bool(backup.facts["is_cluster"])}
            yield Restored(self.store, self.source, moment_of(backup), copy.urls[0], None, backup.backup_id, facts)

    def check(self, restored: Restored) -> Sequence[Defect]:
        """See `Recoverer.check`: every slot is served. Keys were counted while they were loaded."""
        topology = read_topology(restored.url)
        if topology.is_cluster and topology.slots_served != SLOTS:
            text = f"{topology.slots_served} of {SLOTS} slots are served"
            return (Defect("wrong_slot_map", self.subject, text),)
        return ()

    def beats(self, restored: Restored, site: Mapping[str, str]) -> list[Beat] | None:
        """See `Recoverer.beats`."""
        with closing(RedisBeats(self.subject, restored.url)) as ledger:
            return ledger.read(BEATS_MAX)

    def shown(self, place: str) -> str:
        """See `Recoverer.shown`."""
        return f"redis://{urlsplit(place).netloc.rpartition('@')[2]}"

    def occupant(self, place: str) -> str:
        """See `Recoverer.occupant`."""
        keys = count_keys(SecretStr(place))
        return f"{keys:,} keys" if keys else ""

    def recover(self, at: datetime, place: str, *, is_approved: bool) -> str:
        """See `Recoverer.recover`."""
        backup = snapshot_at(self.catalogue, self.source, at)
        keys = restore_redis.restore(
            self.catalogue, backup, SecretStr(place), self.servers, is_approved=is_approved, scratch=self.scratch
        )
        return f"{keys:,} keys as of {moment_of(backup):%Y-%m-%d %H:%M:%S} UTC, from {backup.backup_id}"
