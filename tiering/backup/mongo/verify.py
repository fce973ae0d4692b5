"""Prove a backup of MongoDB: read every byte of it, then start a server on it and compare everything.

VERIFIED says that every object is what was stored. PROVEN says that a server was started on the backup, that its oplog
and the archived one were carried out, that every document was read back as it must be, that the indexes could be built,
and that the heartbeat's chain, where there is one, is unbroken.

Does not: choose the backup (`policy/backups.py`) or know how a server is started: whoever calls brings one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from datetime import datetime

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.mongo import restore as restore_mongo
from tiering.backup.mongo.take import Dumped, collections_of
from tiering.backup.mongo.window import read_window
from tiering.backup.plan.heartbeat import judge_chain
from tiering.backup.stores.mongo import layout as mongo_layout
from tiering.errors import FingerprintMismatch, PermanentError, Unsupported
from tiering.model.backup import Backup, BackupState
from tiering.stores.bson.batches import print_of
from tiering.stores.mongo.documents import Documents
from tiering.stores.mongo.server.connection import MongoServer, with_database
from tiering.stores.mongo.server.entries import Position
from tiering.stores.servers.heartbeat import COLLECTION, MongoBeats

Scratch = Callable[[], AbstractContextManager[SecretStr]]
"""Starts an empty server that nobody else reaches, and ends it; yields its URL."""

_SUM = 2**64
_BEATS_MAX = 200_000
_OWN_MONGOD = "Put a mongod of its version on PATH, and set TIERING_SERVERS_DIR to an empty directory."


def verify(
    catalogue: Catalogue, backup: Backup, now: datetime, progress: Progress = lambda *_: None
) -> Mapping[str, object]:
    """Read every object of a backup and compare it with what was dumped; mark it VERIFIED. Return what was noted.

    Raises:
        CorruptCopy, FingerprintMismatch: something is not what was stored; the backup is marked FAILED.
        KeyMissing: nothing can be said, and nothing is marked.
    """
    with catalogue.checking(backup, BackupState.VERIFIED, now) as noted:
        mongo_layout.shapes_from_json(catalogue.vault.fetch(backup.objects[0]))
        for dumped in collections_of(backup):
            _verify_collection(catalogue, backup, dumped, progress)
        count = sum(map(len, read_window(catalogue.vault, backup)))
        if count != backup.facts["oplog_entries"]:
            cause = f"{count} entries of {backup.facts['oplog_entries']}"
            raise FingerprintMismatch("verify", f"{backup.backup_id} oplog", cause, "Take a new backup.")
        noted.update(objects=len(backup.objects), bytes=backup.size_bytes)
    return noted


def prove(
    catalogue: Catalogue, backup: Backup, scratch: Scratch, now: datetime, progress: Progress = lambda *_: None
) -> Mapping[str, object]:
    """Restore a backup into a server of its own, as far as the archived oplog leads without a hole.

    Mark it PROVEN, and return what was noted: the position reached, documents compared, entries of oplogs carried out,
    heartbeats.

    Raises:
        TieringError: what is wrong with it; the backup is marked FAILED, but where a server or the bucket was away.
        KeyMissing: nothing can be said, and nothing is marked.
    """
    with catalogue.checking(backup, BackupState.PROVEN, now) as noted, scratch() as url:
        with _blaming_another_kind(backup, url):
            done = restore_mongo.restore(
                catalogue, _farthest(catalogue, backup), url, now=now, source=backup.source,
                backup_id=backup.backup_id, progress=progress,
            )  # fmt: skip
        noted.update(at=done.at, documents=done.documents, entries=done.entries, beats=_check_beats(url))
    return noted


@contextmanager
def _blaming_another_kind(backup: Backup, url: SecretStr) -> Iterator[None]:
    """Let it say nothing of a backup that a server of another kind or version refuses or changes what it is given."""
    try:
        yield
    except (PermanentError, FingerprintMismatch) as exc:
        with MongoServer(url, "scratch") as server:
            here, there = _kind_of(server.facts()), _kind_of(backup.facts)
        if here == there or type(exc) not in (PermanentError, FingerprintMismatch):
            raise
        cause = f"it is of {there}, and {here} cannot hold it: {exc.subject}: {exc.cause}"
        hint = "Take a new full backup." if "embedded" in backup.facts else _OWN_MONGOD
        raise Unsupported("prove", backup.backup_id, cause, hint) from exc


def _kind_of(facts: Mapping[str, object]) -> str:
    """Name the kind of server; earlier releases set the fact `embedded` in backups of SecantusDB."""
    return "SecantusDB" if "embedded" in facts else f"MongoDB {str(facts['version']).partition('.')[0]}"


def _verify_collection(catalogue: Catalogue, backup: Backup, dumped: Dumped, progress: Progress) -> None:
    count, total = 0, 0
    if dumped.objects:
        with catalogue.vault.stream(dumped.objects) as stream:
            for batch in mongo_layout.cut(stream):
                fingerprint = print_of([batch])
                count, total = count + fingerprint.row_count, (total + fingerprint.columns[0].hash_sum) % _SUM
                progress(batch.size_bytes, dumped.namespace)
    if (count, total) != (dumped.count, dumped.hash_sum):
        cause = f"{count} documents of {dumped.count}, or other bytes"
        raise FingerprintMismatch("verify", f"{backup.backup_id} {dumped.namespace}", cause, "Take a new backup.")


def _farthest(catalogue: Catalogue, backup: Backup) -> str:
    """Choose the last moment that the archive leads to from this backup: behind a hole begins another backup."""
    reach = restore_mongo.reach_of(backup, catalogue.logs(backup.store, backup.source, backup.incarnation))
    return str(max(Position.parse(backup.ends), reach.preceding))


def _check_beats(url: SecretStr) -> int:
    """Judge the heartbeat in every database that has one; return how many beats there are."""
    count = 0
    with MongoServer(url, "scratch") as server:
        homes = [shape.database for shape in server.shapes() if shape.name == COLLECTION]
    for database in homes:
        documents = Documents(with_database(url, database), "scratch")
        with closing(documents):
            beats = MongoBeats(f"mongodb/{database}", documents).read(_BEATS_MAX)
            verdict = judge_chain(f"mongodb/{database}", beats)
            if beats and verdict.problem:
                hint = "The backup is not of one moment, or the log has a hole; take a new full backup."
                raise FingerprintMismatch("prove", f"heartbeat of {database}", verdict.problem, hint)
            count += len(beats)
    return count
