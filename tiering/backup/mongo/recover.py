"""MongoDB as drills and recoveries see it: full backup and oplog, brought back to a moment on a server of its own."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo import restore as restore_mongo
from tiering.backup.recoverer import Recoverer, Restored
from tiering.model.backup import Backup, LogRange, StoreName
from tiering.model.recovery import Beat, Defect, Window
from tiering.stores.mongo.documents import Documents
from tiering.stores.mongo.server.connection import MongoServer, with_database
from tiering.stores.mongo.server.entries import Position, wall_of_raw
from tiering.stores.servers.heartbeat import MongoBeats
from tiering.stores.servers.shapes import mongo_shape

BEATS_MAX = 200_000


@dataclass(frozen=True)
class MongoRecoverer(Recoverer):
    """See `Recoverer`. Places are URLs of servers.

    Attributes:
        server: starts an empty, isolated one; yields its URL.
    """

    catalogue: Catalogue
    source: str
    server: Callable[[], AbstractContextManager[SecretStr]]
    store: StoreName = StoreName.MONGODB

    def window(self) -> Window:
        """See `Recoverer.window`: from the end of the oldest backup to the last archived operation."""
        backups = sorted((entry.backup for entry in self.catalogue.usable(self.store, self.source)), key=_ends_wall)
        logs = defaultdict[str, list[LogRange]](list)
        for span in self.catalogue.logs(self.store, self.source):
            logs[span.incarnation].append(span)
        holes = []
        for older, newer in pairwise(backups):
            reach = restore_mongo.reach_of(older, logs[older.incarnation])
            if newer.incarnation != older.incarnation or reach <= Position.parse(newer.ends):
                reached = [span for span in logs[older.incarnation] if Position.parse(span.ends) == reach]
                holes.append((self._last_moment(older, reached), _ends_wall(newer)))
        ends = self._last_moment(backups[-1], logs[backups[-1].incarnation])
        return Window(self.store, self.source, _ends_wall(backups[0]), ends, holes=tuple(holes))

    def _last_moment(self, backup: Backup, ranges: Sequence[LogRange]) -> datetime:
        """Return the last instant that a backup and these ranges of the archive cover."""
        entries = restore_mongo.read_newest(self.catalogue, ranges) if ranges else []
        walls = [wall for _, raw in entries if (wall := wall_of_raw(raw)) is not None]
        # An entry proves only that the instant before it is complete.
        return max([_ends_wall(backup), *(wall - timedelta(milliseconds=1) for wall in walls)])

    @contextmanager
    def restore(self, at: datetime) -> Iterator[Restored]:
        """See `Recoverer.restore`."""
        with self.server() as url:
            done = self._restore(at, url, is_approved=False)
            facts = {"documents": done.documents, "entries": done.entries, "position": done.at}
            yield Restored(self.store, self.source, at, url, None, done.backup_id, facts)

    def check(self, restored: Restored) -> Sequence[Defect]:
        """See `Recoverer.check`: as many documents as were restored, which an expiring index would have taken."""
        with MongoServer(restored.url, "restored MongoDB") as server:
            count = sum(
                server.collection(shape.namespace).count_documents({})
                for shape in server.shapes()
                if shape.kind == "collection"
            )
        expected = restored.facts["documents"]
        if count == expected:
            return ()
        text = f"{count} documents, {expected} were restored"
        return (Defect("ttl_deletion", self.subject, text),)

    def beats(self, restored: Restored, site: Mapping[str, str]) -> list[Beat] | None:
        """See `Recoverer.beats`."""
        url = with_database(restored.url, site.get("hot_mongo", "trading"))
        with closing(Documents(url, "restored MongoDB")) as documents:
            return MongoBeats(self.subject, documents).read(BEATS_MAX)

    def shapes(self, restored: Restored, site: Mapping[str, str]) -> Mapping[str, Mapping[str, str]]:
        """See `Recoverer.shapes`."""
        shapes = {}
        for name in {site[key] for key in ("hot_mongo", "warm_mongo") if site.get(key)}:
            with closing(Documents(with_database(restored.url, name), "restored MongoDB")) as documents:
                shapes[f"mongodb/{name}"] = mongo_shape(documents)
        return shapes

    def shown(self, place: str) -> str:
        """See `Recoverer.shown`."""
        return f"mongodb://{urlsplit(place).netloc.rpartition('@')[2]}"

    def occupant(self, place: str) -> str:
        """See `Recoverer.occupant`."""
        with MongoServer(SecretStr(place), "place for MongoDB") as server:
            names = [shape.namespace for shape in server.shapes()]
        return f"{len(names)} collections, {names[0]} the first" if names else ""

    def recover(self, at: datetime, place: str, *, is_approved: bool) -> str:
        """See `Recoverer.recover`."""
        done = self._restore(at, SecretStr(place), is_approved=is_approved)
        return f"{done.documents:,} documents as of {done.at}, from {done.backup_id}; every one read back"

    def _restore(self, at: datetime, url: SecretStr, *, is_approved: bool) -> restore_mongo.Restored:
        target = at.isoformat()
        exact = [entry for entry in self.catalogue.usable(self.store, self.source) if _ends_wall(entry.backup) == at]
        if exact:
            target = exact[-1].backup.ends  # needs no log
        return restore_mongo.restore(self.catalogue, target, url, now=at, source=self.source, is_approved=is_approved)


def _ends_wall(backup: Backup) -> datetime:
    return datetime.fromisoformat(str(backup.facts["ends_wall"]))


def database_of(url: SecretStr) -> str:
    """Read a database's name out of a server's URL."""
    return urlsplit(url.get_secret_value()).path.strip("/")
