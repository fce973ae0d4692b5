"""The catalogue: which backups exist, how far each is trusted, and which stretches of log there are.

The bucket is the truth and suffices: a machine with the bucket and the key knows everything. A backup exists once its
UPLOADED record does, which is written last; whatever lies in the bucket without one is a leftover.

    catalogue/<store>/<source>/<backup id>/UPLOADED                     the whole of `Backup`
    catalogue/<store>/<source>/<backup id>/<STATE>-<UTC time>           one check: VERIFIED, PROVEN or FAILED
    catalogue/<store>/<source>/<backup id>/REMOVED                      retention gave it up: it is gone for everybody
    log/<store>/<source>/<incarnation>/<timeline>/<begins>-<ends>       one stretch of log
    lease/…                                                             who backs up what; see `backup/lease.py`

Why records apart from the objects: listing them costs one request for a thousand records, however large the backups.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any

from tiering.backup.lease import EXPIRES_AFTER, Lease, take
from tiering.backup.vault.encrypted import Vault
from tiering.errors import (
    AccessDenied,
    AlreadyExists,
    CorruptCopy,
    KeyMissing,
    LeaseHeld,
    NotFound,
    SettingsError,
    StoreFull,
    TieringError,
    TransientError,
    Unsupported,
)
from tiering.model.backup import (
    Backup,
    BackupKind,
    BackupState,
    CatalogueEntry,
    LogRange,
    StoredObject,
    StoreName,
    decode_position,
    encode_position,
)
from tiering.stores.ledger import catalogue as backup_rows
from tiering.stores.limits import RECORD_RATIO_MAX, STORED_BYTES_MAX, parse_json, plain_limit, too_much
from tiering.stores.ports import ObjectStat
from tiering.stores.postgres.connection import Postgres

Progress = Callable[[int, str], None]
"""Told of bytes, or of entries of a log, and of what they belong to."""

RECORDS = "catalogue/"
UPLOADED = "UPLOADED"
REMOVED = "REMOVED"
_NOT_ITS_FAULT = (TransientError, KeyMissing, AccessDenied, SettingsError, StoreFull, Unsupported)
"""What stops a check and says nothing of the backup: an outage, a key, a right or a room that is not here, or what came
later in the log and cannot be replayed: up to there the backup is good."""

_ID_TIME = "%Y%m%dT%H%M%SZ"
_RECORD_TIME = "%Y%m%dT%H%M%S.%fZ"
_RANKS = {BackupState.VERIFIED: 0, BackupState.PROVEN: 1, BackupState.FAILED: 2}
_READERS = 16
_HINT = "`tiering backups` shows what there is."


def no_progress(*_: object) -> None:
    """Ignore a progress report."""


@dataclass(frozen=True, slots=True)
class Record:
    """The outcome of one check of a backup, as its object's name tells it."""

    state: BackupState
    at: datetime
    name: str


@dataclass(frozen=True, slots=True)
class Listed:
    """A backup as the names of its records tell it: nothing of it was read yet."""

    store: StoreName
    source: str
    backup_id: str
    is_uploaded: bool
    is_removed: bool
    records: tuple[Record, ...]

    @property
    def exists(self) -> bool:
        """Say whether it was published, and not removed."""
        return self.is_uploaded and not self.is_removed

    @property
    def place(self) -> str:
        """Return where its records are."""
        return _place(self.store, self.source, self.backup_id)

    @property
    def prefix(self) -> str:
        """Return where its objects are."""
        return f"backups/{self.store}/{self.source}/{self.backup_id}/"


@dataclass(frozen=True)
class Catalogue:
    """Backups and logs of one bucket. Safe to share between threads.

    Attributes:
        expires_after: how long a lease outlives the last sign of life of its holder.
    """

    vault: Vault
    expires_after: timedelta = EXPIRES_AFTER
    _held: dict[tuple[StoreName, str], Lease] = field(default_factory=dict, init=False, repr=False, compare=False)
    _read: dict[str, Backup] = field(default_factory=dict, init=False, repr=False, compare=False)

    def publish(self, backup: Backup) -> None:
        """Make a backup exist: write its record, after everything else of it.

        Under a lease of its store and source, the lease is closed first: of two who believe to hold it one publishes.

        Raises:
            LeaseHeld: somebody else took the lease over meanwhile; the backup does not exist.
            NotFound: an object of it is not in the bucket, or its parent is not in the catalogue.
            AlreadyExists: there is such a backup, with other contents.
        """
        self._check_complete(backup)
        if lease := self._held.get((backup.store, backup.source)):
            lease.close_epoch()
        self._put_once(_place(backup.store, backup.source, backup.backup_id) + UPLOADED, _to_json(backup))

    @contextmanager
    def checking(self, backup: Backup, state: BackupState, now: datetime) -> Iterator[dict[str, object]]:
        """Mark a backup with a state and what the body notes of its check; with FAILED, where that finds it wrong.

        Where the check could not be made, nothing is marked: it says nothing of the backup.
        """
        began, noted = time.monotonic(), dict[str, object]()
        try:
            yield noted
        except _NOT_ITS_FAULT:
            raise
        except TieringError as exc:
            ended_at = now + timedelta(seconds=time.monotonic() - began)
            noted["check"] = "prove" if state is BackupState.PROVEN else "verify"
            self.mark(backup, BackupState.FAILED, ended_at, noted, " ".join(str(exc).split()))
            raise
        seconds = noted["seconds"] = round(time.monotonic() - began, 3)
        self.mark(backup, state, now + timedelta(seconds=seconds), noted)

    def mark(
        self, backup: Backup, state: BackupState, at: datetime, details: Mapping[str, object], problem: str = ""
    ) -> None:
        """Record a check of a backup; several over time are kept, each written once.

        Raises:
            AlreadyExists: another check ended in the same microsecond with the same state.
        """
        if state is BackupState.UPLOADED:
            raise ValueError("UPLOADED is written by publish()")
        name = f"{_place(backup.store, backup.source, backup.backup_id)}{state}-{at.astimezone(UTC):{_RECORD_TIME}}"
        record = {"state": state, "at": at.isoformat(), "details": dict(details), "problem": problem}
        self._put_once(name, json.dumps(record, sort_keys=True).encode())

    def entries(self, store: StoreName | None = None, source: str | None = None) -> list[CatalogueEntry]:
        """Return every backup, the oldest first.

        One whose record cannot be read counts as FAILED, with the reason: the others must stay of use.

        Raises:
            KeyMissing: there are backups, and the key of every one of them is missing.
        """
        uploaded = [listed for listed in self.listed(store, source) if listed.exists]
        with ThreadPoolExecutor(_READERS, "catalogue") as pool:
            entries = list(pool.map(self._entry_or_problem, uploaded))
        missing = [problem for _, problem in entries if isinstance(problem, KeyMissing)]
        if missing and len(missing) == len(entries):
            raise missing[0]
        return sorted((entry for entry, _ in entries), key=lambda entry: entry.backup.backup_id)

    def entry(self, backup_id: str) -> CatalogueEntry:
        """Return one backup.

        Raises:
            NotFound: there is none of that name.
            CorruptCopy, KeyMissing: its record cannot be read.
        """
        for listed in self.listed():
            if listed.backup_id == backup_id and listed.exists:
                return self._entry(listed)
        raise NotFound("find", backup_id, "no such backup in the catalogue", _HINT)

    def usable(self, store: StoreName, source: str, at: datetime | None = None) -> list[CatalogueEntry]:
        """Return the backups of a source, begun at `at` or before, that no check found wanting; the oldest first.

        Raises:
            NotFound: there is none.
        """
        entries = [entry for entry in self.entries(store, source) if at is None or entry.backup.began_at <= at]
        usable = [entry for entry in entries if entry.state is not BackupState.FAILED]
        if not usable:
            cause = entries[-1].problem if entries else "there is no backup" + (f" of {at} or before" if at else "")
            raise NotFound("find", f"{store}/{source}", cause, _HINT)
        return usable

    def listed(self, store: StoreName | None = None, source: str | None = None) -> list[Listed]:
        """Return what the names of records tell, in one listing: also backups removed or not readable."""
        prefix = RECORDS + (f"{store}/" + (f"{source}/" if source else "") if store else "")
        names_by_backup: dict[tuple[str, str, str], list[str]] = {}
        for stat in self.vault.names(prefix):
            _, of_store, of_source, backup_id, name = stat.key.split("/")
            if source in (None, of_source):
                names_by_backup.setdefault((of_store, of_source, backup_id), []).append(name)
        return [_listed(StoreName(key[0]), key[1], key[2], names) for key, names in names_by_backup.items()]

    def checks(self, backup: Backup) -> list[dict[str, object]]:
        """Return every check of a backup with its details, in order of time."""
        listing = self.listed(backup.store, backup.source)
        records = [record for listed in listing if listed.backup_id == backup.backup_id for record in listed.records]
        return [self._check(record) for record in records]

    def put_log(
        self,
        store: StoreName,
        source: str,
        incarnation: str,
        timeline: int,
        begins: str,
        ends: str,
        data: bytes,
    ) -> LogRange:
        """Store a stretch of log; a second time with the same bytes is no error.

        Raises:
            AlreadyExists: this stretch was stored with other bytes.
        """
        place = _log_place(store, source, incarnation)
        name = f"{place}{timeline:08x}/{encode_position(begins)}-{encode_position(ends)}"
        stored = self._put_once(name, data)
        stat = next(self.vault.names(name))
        return LogRange(store, source, incarnation, timeline, begins, ends, stored, stat.modified_at)

    def logs(self, store: StoreName, source: str, incarnation: str | None = None) -> list[LogRange]:
        """Return the stretches of log in order of incarnation, timeline and position, from their names alone.

        Their `stored` knows neither size nor hash of the plain bytes: read with `vault.read(name)`, which checks all.
        """
        return [_log_range(store, source, stat) for stat in self.vault.names(_log_place(store, source, incarnation))]

    def logs_from(self, store: StoreName, source: str, incarnation: str, timeline: int, begins: str) -> list[LogRange]:
        """Return as `logs` those of one timeline that begin at a position or behind it, without listing the others."""
        place = f"{_log_place(store, source, incarnation)}{timeline:08x}/"
        stats = self.vault.names(place, after=place + encode_position(begins))
        return [_log_range(store, source, stat) for stat in stats]

    def covered(self, store: StoreName, source: str, incarnation: str) -> list[LogRange]:
        """Return as `logs`, with stretches that follow one another as one: to find holes by, not to read."""
        runs: list[tuple[str, ObjectStat]] = []
        for stat in self.vault.names(_log_place(store, source, incarnation)):
            begins, _, ends = stat.key.rpartition("-")
            first = runs.pop()[1] if runs and runs[-1][0] == begins else stat
            runs.append((begins[: begins.rindex("/") + 1] + ends, first))
        return [
            replace(_log_range(store, source, first), ends=decode_position(reach.rpartition("/")[2]))
            for reach, first in runs
        ]

    @contextmanager
    def lease(self, store: StoreName, source: str, owner: str, now: datetime) -> Iterator[Lease]:
        """Be the only one to do this, e.g. to back up `source`; renewed by a thread until the end.

        Raises:
            LeaseHeld: somebody else is at it and gave a sign of life lately.
        """
        key = (store, source)
        with take(self.vault, f"{store}/{source}", owner, now, self.expires_after) as lease:
            if key in self._held:
                raise LeaseHeld("lease", f"{store}/{source}", "this process holds it already", "Wait for it to end.")
            self._held[key] = lease
            try:
                yield lease
            finally:
                del self._held[key]

    def mark_removed(self, listed: Listed, reason: str, now: datetime) -> None:
        """Write the mark that a backup is removed: from here on nobody sees it; its objects go after."""
        record = {"reason": reason, "at": now.isoformat()}
        try:
            self.vault.put(listed.place + REMOVED, json.dumps(record, sort_keys=True).encode())
        except AlreadyExists:
            return

    def _entry(self, listed: Listed) -> CatalogueEntry:
        name = listed.place + UPLOADED
        backup = self._read.get(name)
        if backup is None:
            backup = self._read.setdefault(name, _from_json(self.vault.read(name), name))
        return self._judged(backup, listed.records)

    def _entry_or_problem(self, listed: Listed) -> tuple[CatalogueEntry, TieringError | None]:
        try:
            return self._entry(listed), None
        except (CorruptCopy, KeyMissing) as exc:
            return CatalogueEntry(_unreadable(listed), BackupState.FAILED, None, f"record cannot be read: {exc}"), exc

    def _judged(self, backup: Backup, records: tuple[Record, ...]) -> CatalogueEntry:
        """Return the furthest state; a failure overrides it, until a server was started on the backup again."""
        state, proven_at, problem = BackupState.UPLOADED, None, ""
        for record in records:
            if record.state is BackupState.PROVEN:
                state, proven_at, problem = record.state, record.at, ""
            elif record.state is BackupState.FAILED:
                problem = str(self._check(record)["problem"])
                state = record.state
            elif state is BackupState.UPLOADED:
                state = record.state
        return CatalogueEntry(backup, state, proven_at, problem)

    def _check(self, record: Record) -> dict[str, object]:
        check = parse_json(self.vault.read(record.name), "read", record.name)
        if not isinstance(check, dict) or not {"details", "problem"} <= check.keys():
            raise CorruptCopy("read", record.name, "it is no record of a check", _HINT)
        return check

    def _check_complete(self, backup: Backup) -> None:
        sizes = {stat.key: stat.size for stat in self.vault.names(backup.prefix)}
        for stored in backup.objects:
            if stored.name.startswith(backup.prefix) and sizes.get(stored.name) != stored.stored_bytes:
                hint = "Nothing was published; back up again."
                raise NotFound("publish", stored.name, "the bucket does not have this object of the backup", hint)
        if backup.parent_id:
            siblings = self.listed(backup.store, backup.source)
            if not any(listed.backup_id == backup.parent_id and not listed.is_removed for listed in siblings):
                hint = "Take a full backup."
                raise NotFound("publish", backup.backup_id, f"its parent {backup.parent_id} is not there", hint)

    def _put_once(self, name: str, data: bytes) -> StoredObject:
        """Store an object; finding the same bytes there is no error: the answer to an earlier try was lost."""
        try:
            return self.vault.put(name, data)
        except AlreadyExists:
            stored, present = self.vault.recall(name)
            if present != data:
                raise
            return stored


def new_backup_id(kind: BackupKind, now: datetime) -> str:
    """Name a backup: `20261123T020000Z-full-0a1b2c`."""
    return f"{now.astimezone(UTC):{_ID_TIME}}-{kind}-{secrets.token_hex(3)}"


def mirror(catalogue: Catalogue, database: Postgres) -> int:
    """Write the catalogue into PostgreSQL, to be asked in SQL; return the number of backups."""
    entries = catalogue.entries()
    backup_rows.mirror(database, entries)
    return len(entries)


def began_at(backup_id: str) -> datetime:
    """Read the time out of a backup's name."""
    return datetime.strptime(backup_id.split("-")[0], _ID_TIME).replace(tzinfo=UTC)


def _place(store: StoreName, source: str, backup_id: str) -> str:
    return f"{RECORDS}{store}/{source}/{backup_id}/"


def _log_place(store: StoreName, source: str, incarnation: str | None) -> str:
    return f"log/{store}/{source}/" + (f"{incarnation}/" if incarnation else "")


def _log_range(store: StoreName, source: str, stat: ObjectStat) -> LogRange:
    _, _, _, history, timeline, positions = stat.key.split("/")
    begins, _, ends = positions.partition("-")
    stored, span = StoredObject(stat.key, 0, stat.size, ""), (decode_position(begins), decode_position(ends))
    return LogRange(store, source, history, int(timeline, 16), *span, stored=stored, stored_at=stat.modified_at)


def _listed(store: StoreName, source: str, backup_id: str, names: list[str]) -> Listed:
    place = _place(store, source, backup_id)
    records = [
        Record(BackupState(state), datetime.strptime(at, _RECORD_TIME).replace(tzinfo=UTC), place + name)
        for name in names
        for state, dash, at in [name.partition("-")]
        if dash
    ]
    records.sort(key=lambda record: (record.at, _RANKS[record.state]))
    return Listed(store, source, backup_id, UPLOADED in names, REMOVED in names, tuple(records))


def _unreadable(listed: Listed) -> Backup:
    """Describe a backup whose record cannot be read, by its name alone."""
    begun = began_at(listed.backup_id)
    kind = BackupKind(listed.backup_id.split("-")[1])
    return Backup(listed.backup_id, listed.store, listed.source, kind, None, "", begun, begun, "", "", ())


def _to_json(backup: Backup) -> bytes:
    record = asdict(backup) | {"began_at": backup.began_at.isoformat(), "ended_at": backup.ended_at.isoformat()}
    return json.dumps(record, sort_keys=True).encode()


def _stored(fields: Mapping[str, Any], name: str) -> StoredObject:
    """Read what is said of an object; the vault opens none that is larger."""
    stored = StoredObject(**fields)
    for size, most in (
        (stored.stored_bytes, STORED_BYTES_MAX),
        (stored.size_bytes, plain_limit(stored.stored_bytes, RECORD_RATIO_MAX)),
    ):
        if not 0 <= size <= most:
            raise too_much("read", name, f"bytes of {stored.name}", size, most, _HINT)
    return stored


def _from_json(data: bytes, name: str) -> Backup:
    hint = "It was written by another version of this program; use that one."
    record = parse_json(data, "read", name, hint)
    try:
        record["store"], record["kind"] = StoreName(record["store"]), BackupKind(record["kind"])
        for key in ("began_at", "ended_at"):
            record[key] = datetime.fromisoformat(record[key])
        record["objects"] = tuple(_stored(stored, name) for stored in record["objects"])
        return Backup(**record)
    except (ValueError, TypeError, KeyError, AttributeError) as exc:
        raise CorruptCopy("read", name, f"the record is not understood ({exc})", hint) from exc
