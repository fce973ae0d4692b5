"""The catalogue of backups, their verification states, and the archived WAL and oplog ranges.

The catalogue lives in the bucket, so the bucket and the key are all that a restore needs. A backup exists once its
UPLOADED record does, which is written last. Objects without such a record are leftovers.

    catalogue/<store>/<source>/<backup id>/UPLOADED                     the serialised `Backup`
    catalogue/<store>/<source>/<backup id>/<STATE>-<UTC time>           one check: VERIFIED, PROVEN or FAILED
    catalogue/<store>/<source>/<backup id>/UNRESTORED.<UTC time>        a failed test restore; see `plan/doubts.py`
    catalogue/<store>/<source>/<backup id>/CAVEATS                      a PROVEN record names what it did not compare
    catalogue/<store>/<source>/<backup id>/REMOVED                      the backup has expired and is hidden
    log/<store>/<source>/<incarnation>/<timeline>/<begins>-<ends>       one WAL or oplog range
    index/…                                                             a cache of records; see `record_index.py`
    lease/…                                                             running backups; see `lease.py`

Records are kept apart from the data, so that one request lists a thousand of them however large the backups are.
The names give the start and the state of each backup, so frequent work reads only the few records that it needs.
"""

from __future__ import annotations

import json
import logging
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import groupby
from pathlib import Path
from typing import Any

from tiering.backup.coverage import RELIST_SECONDS, ArchiveCoverage, RangeRun, Rewind
from tiering.backup.hints import LIST_BACKUPS_HINT
from tiering.backup.lease import EXPIRES_AFTER, WAIT_MAX, BackupLease, hold_lease, retry_when_released
from tiering.backup.plan.doubts import assume_bad, find_suspects
from tiering.backup.plan.source_inventory import list_not_compared
from tiering.backup.plan.timelines import NEVER
from tiering.backup.record_index import INDEXED_MIN, read_index
from tiering.backup.records import (
    RECORDS_PREFIX,
    UPLOADED,
    backup_to_json,
    parse_backup,
    record_prefix,
)
from tiering.backup.vault.encrypted import Vault
from tiering.backup.vault.opening import open_vault
from tiering.backup.verdicts import find_shortage, is_inconclusive, puts_in_doubt
from tiering.errors import (
    AlreadyExists,
    CorruptCopy,
    KeyMissing,
    LeaseHeld,
    NotFound,
    PolicyError,
    TieringError,
)
from tiering.model.backup import (
    OMITTED,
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
from tiering.model.text import plural
from tiering.policy.backups import is_allowed_omission, parse_strategy
from tiering.settings import RecoverySettings, Settings, load_recovery_settings, read_policies
from tiering.stores.ledger.catalogue import mirror_catalogue, read_mirrored_states
from tiering.stores.limits import parse_json
from tiering.stores.ports import ObjectStat
from tiering.stores.postgres.connection import Postgres
from tiering.upgrade.readers.backups import convert_record

log = logging.getLogger(__name__)

Progress = Callable[[int, str], None]
"""A progress callback. It receives a number of processed bytes or oplog entries, and the current item's name."""

REMOVED = "REMOVED"
_CAVEATS = "CAVEATS"
_UNRESTORED = "UNRESTORED."
"""The name prefix of the record of a failed test restore."""
_ID_TIME = "%Y%m%dT%H%M%SZ"
_RECORD_TIME = "%Y%m%dT%H%M%S.%fZ"
# Of two checks with the same timestamp, the one with the higher rank counts as the later.
_RANKS = {BackupState.VERIFIED: 0, BackupState.PROVEN: 1, BackupState.FAILED: 2}
_OMITTED_MAX = 100
_READERS = 16
_LARGE_RECORD_BYTES = 256 << 10
_HINT = LIST_BACKUPS_HINT
_SUSPECTED = "this backup has had no test restore, and may have the same fault as {}, whose test restore failed"
_KEY_MISSING = (
    "skipping %s of %s, encrypted with a key that is not in TIERING_BACKUP_KEY; see docs/runbooks/lost-key.md"
)


def no_progress(*_: object) -> None:
    """Ignore a progress report."""


@dataclass(frozen=True, slots=True)
class CheckRecord:
    """The result and time of one verification of a backup, parsed from the name of the object that records it."""

    state: BackupState
    at: datetime
    name: str


@dataclass(frozen=True, slots=True)
class ListedBackup:
    """The state of one backup, as derived from object names in the backup bucket without downloading anything.

    Attributes:
        failed_test_restore: The record of the backup's last test restore, if that failed although no damaged data was
            found.
        suspected_from: The ID of another backup that failed its test restore, and whose fault this untested backup may
            share.
    """

    store: StoreName
    source: str
    backup_id: str
    is_uploaded: bool
    is_removed: bool
    records: tuple[CheckRecord, ...]
    record_bytes: int
    has_caveats: bool = False
    failed_test_restore: CheckRecord | None = None
    suspected_from: str = ""

    @property
    def is_recoverable(self) -> bool:
        """Whether the backup can be relied on for a restore.

        This is false if the backup failed a verification or a test restore, or may share the fault of a backup that
        failed a test restore.
        """
        return self.state is not BackupState.FAILED and not (self.failed_test_restore or self.suspected_from)

    @property
    def state(self) -> BackupState:
        """The backup's verification state: UPLOADED, VERIFIED (read back), PROVEN (test restore passed) or FAILED.

        A FAILED backup stays FAILED until a later test restore succeeds.
        """
        # Reading a backup back is weaker than a test restore, so VERIFIED replaces neither PROVEN nor FAILED.
        verdicts = [record.state for record in self.records if record.state is not BackupState.VERIFIED]
        if verdicts:
            return verdicts[-1]
        return BackupState.VERIFIED if self.records else BackupState.UPLOADED

    @property
    def proven_at(self) -> datetime | None:
        """When the backup last passed a test restore."""
        return max((record.at for record in self.records if record.state is BackupState.PROVEN), default=None)

    @property
    def exists(self) -> bool:
        """Whether the backup was uploaded completely and has not expired."""
        return self.is_uploaded and not self.is_removed

    @property
    def record_prefix(self) -> str:
        """The prefix of the S3 keys under which this backup's metadata and verification results are stored."""
        return record_prefix(self.store, self.source, self.backup_id)

    @property
    def prefix(self) -> str:
        """The key prefix of the backup's data."""
        return f"backups/{self.store}/{self.source}/{self.backup_id}/"


@dataclass(frozen=True)
class Catalogue:
    """Lists and records the backups and the archived WAL and oplog in one backup repository. Thread-safe.

    Attributes:
        expires_after: How long the lease (lock) of a running backup lasts after its last renewal.
        awaits_expiry: Whether to wait and see if a lease's holder is still alive before reporting that the lease is
            taken.
        relist_seconds: How often periodic checks list a whole WAL or oplog archive instead of only the new part.
        assumes_bad: Whether to report a backup as FAILED if a failed test restore has put it in doubt.
    """

    vault: Vault
    expires_after: timedelta = EXPIRES_AFTER
    awaits_expiry: bool = False
    lease_wait_max: timedelta = WAIT_MAX
    relist_seconds: float = RELIST_SECONDS
    assumes_bad: bool = field(default=False, kw_only=True)
    policy_file: Path | None = field(default=None, kw_only=True, compare=False)
    _coverage: dict[str, ArchiveCoverage] = field(default_factory=dict, init=False, repr=False, compare=False)
    _held: dict[tuple[StoreName, str], BackupLease] = field(default_factory=dict, init=False, repr=False, compare=False)
    _read: dict[str, Backup] = field(default_factory=dict, init=False, repr=False, compare=False)
    _caveats: dict[str, list[str]] = field(default_factory=dict, init=False, repr=False, compare=False)
    _has_warned: threading.Event = field(default_factory=threading.Event, init=False, repr=False, compare=False)

    def for_one_check(self) -> Catalogue:
        """Return a copy of the catalogue that remembers which objects it has verified, for one check of a backup.

        The check can then avoid downloading an object twice.
        """
        return self._share_records_with(replace(self, vault=self.vault.for_one_check()))

    def for_reports(self) -> Catalogue:
        """Return a copy of the catalogue that treats doubtful backups as FAILED, for use in status reports.

        A backup is doubtful if its test restore failed, or if it may share the fault of a backup whose test restore
        failed.
        """
        return self._share_records_with(replace(self, assumes_bad=True))

    def _share_records_with(self, catalogue: Catalogue) -> Catalogue:
        catalogue._read.update(self._read)
        if self._has_warned.is_set():
            catalogue._has_warned.set()
        return catalogue

    def without_allowed(self, store: StoreName, names: Sequence[str]) -> list[str]:
        """Leave out the names that the policy's `may_omit` lists. A name may be followed by a description."""
        patterns: tuple[str, ...] = ()
        if names and self.policy_file:
            with suppress(PolicyError):  # an invalid policy must not stop backups
                rules = parse_strategy(read_policies(self.policy_file), str(self.policy_file)).of(store)
                patterns = rules.may_omit if rules else ()
        return [name for name in names if not is_allowed_omission(name, patterns)]

    def publish(self, backup: Backup) -> None:
        """Add a finished backup to the catalogue, after all its data has been uploaded.

        If this process holds the lease (lock) for the server's backups, the lease is ended first. That step fails if
        another process has taken the lease over, so a former holder cannot add a backup.

        Raises:
            LeaseHeld: Another process took the lease over. The backup was not added.
            NotFound: An object of the backup is not in the bucket, or its parent backup is not in the catalogue.
            AlreadyExists: A different backup has the same ID.
        """
        self._check_complete(backup)
        if backup.omitted:
            names = self.without_allowed(backup.store, backup.omitted)
            backup = replace(backup, facts={**backup.facts, OMITTED: names[:_OMITTED_MAX]})
        if lease := self._held.get((backup.store, backup.source)):
            self.vault.transfer.run(lease.close_epoch)
        self._put_once(record_prefix(backup.store, backup.source, backup.backup_id) + UPLOADED, backup_to_json(backup))

    @contextmanager
    def record_check(self, backup: Backup, state: BackupState, now: datetime) -> Iterator[dict[str, object]]:
        """Record the outcome of the backup check that runs inside the `with` block.

        On success, record `state` and the details that the block added to the yielded dict. On an error, record FAILED,
        unless the error does not prove that the backup is bad (`verdicts.py`). Even if the backup is not marked FAILED,
        a failed test restore stops the backup from counting as recoverable.
        """
        started_at = time.monotonic()
        details = dict[str, object]()
        try:
            yield details
        except OSError as exc:  # such as a scratch directory that is missing or full
            if state is BackupState.PROVEN:
                self._record_failed_test_restore(backup, now + timedelta(seconds=time.monotonic() - started_at), exc)
            raise
        except TieringError as exc:
            ended_at = now + timedelta(seconds=time.monotonic() - started_at)
            if state is BackupState.PROVEN and puts_in_doubt(exc):
                self._record_failed_test_restore(backup, ended_at, find_shortage(exc) or exc)
            if is_inconclusive(exc):
                raise
            if shortage := find_shortage(exc):
                raise shortage from exc
            details["check"] = "prove" if state is BackupState.PROVEN else "verify"
            self.mark_state(backup, BackupState.FAILED, ended_at, details, " ".join(str(exc).split()))
            raise
        seconds = round(time.monotonic() - started_at, 3)
        details["seconds"] = seconds
        self.mark_state(backup, state, now + timedelta(seconds=seconds), details)

    def _record_failed_test_restore(self, backup: Backup, at: datetime, error: Exception) -> None:
        prefix = record_prefix(backup.store, backup.source, backup.backup_id)
        record = {"at": at.isoformat(), "details": {}, "problem": " ".join(str(error).split())}
        name = f"{prefix}{_UNRESTORED}{at.astimezone(UTC):{_RECORD_TIME}}"
        try:
            # The cause may be an outage of the bucket, for which the test restore has already waited.
            self.vault.without_waits().put(name, json.dumps(record, sort_keys=True).encode())
        except TieringError as exc:  # the caller must get the error of the test restore, and not this one
            log.warning("could not record that the test restore of %s failed: %s", backup.backup_id, exc.cause)

    def mark_state(
        self, backup: Backup, state: BackupState, at: datetime, details: Mapping[str, object], problem: str = ""
    ) -> None:
        """Store the result of a backup's verification or test restore. Earlier results are kept.

        Raises:
            AlreadyExists: another check ended in the same microsecond with the same state.
        """
        if state is BackupState.UPLOADED:
            raise ValueError("UPLOADED is written by publish()")
        prefix = record_prefix(backup.store, backup.source, backup.backup_id)
        name = f"{prefix}{state}-{at.astimezone(UTC):{_RECORD_TIME}}"
        record = {"state": state, "at": at.isoformat(), "details": dict(details), "problem": problem}
        # The mark spares a listing the records of all other checks. It comes first, so that no kill hides a caveat.
        if details.get("not_compared"):
            self._put_once(prefix + _CAVEATS, b"")
        self._put_once(name, json.dumps(record, sort_keys=True).encode())

    def all_entries(self, store: StoreName | None = None, source: str | None = None) -> list[CatalogueEntry]:
        """Return all backups, oldest first.

        A backup whose record is unreadable is returned as FAILED, with the reason.
        """
        entries = self.read_entries([listed for listed in self.list_backups(store, source) if listed.exists])
        if (keyless_count := sum(entry.is_key_missing for entry in entries)) and not self._has_warned.is_set():
            self._has_warned.set()
            log.warning(_KEY_MISSING, plural(keyless_count, "backup"), store or "all stores")
        return entries

    def newest_first(self, store: StoreName | None = None, source: str | None = None) -> Iterator[CatalogueEntry]:
        """Yield all backups, newest first, downloading each record only when it is needed."""
        listing = [listed for listed in self.list_backups(store, source) if listed.exists]
        listing.sort(key=lambda listed: listed.backup_id, reverse=True)
        # An ID has only whole seconds, so the records decide within one.
        for _, same_second in groupby(listing, key=lambda listed: parse_start_time(listed.backup_id)):
            yield from reversed(self.read_entries(list(same_second)))

    def outline_entries(self, listing: Sequence[ListedBackup]) -> list[CatalogueEntry]:
        """Return the backups of one server, oldest first, without downloading the metadata of most of them.

        Most entries contain only the backup's ID, start time and state, which object names reveal. The metadata of the
        oldest and the newest backup is read to detect a missing encryption key. If a key is missing, all metadata is
        read.
        """
        existing = [listed for listed in listing if listed.exists]
        inner = existing[1:-1]
        entries = self.read_entries([existing[0], existing[-1]] if inner else existing)
        if any(entry.is_key_missing for entry in entries):
            return self.all_entries(existing[0].store, existing[0].source)
        entries += [self._build_entry(listed, _placeholder_backup(listed)) for listed in inner]
        return sorted(entries, key=lambda entry: entry.backup.sort_key)

    def read_entries(self, listing: Sequence[ListedBackup]) -> list[CatalogueEntry]:
        """Download the metadata of the listed backups, and return the backups oldest first.

        A backup whose metadata is unreadable is returned as FAILED, with the reason.
        """
        unread = [listed for listed in listing if listed.record_prefix + UPLOADED not in self._read]
        for (store, source), count in Counter((listed.store, listed.source) for listed in unread).items():
            if count >= INDEXED_MIN:
                for backup in read_index(self.vault, store, source):
                    self._read.setdefault(record_prefix(store, source, backup.backup_id) + UPLOADED, backup)
        # Parsing a record takes many times its size in memory.
        has_large_record = any(listed.record_bytes > _LARGE_RECORD_BYTES for listed in unread)
        with ThreadPoolExecutor(2 if has_large_record else _READERS, "catalogue") as pool:
            return sorted(pool.map(self._entry_or_placeholder, listing), key=lambda entry: entry.backup.sort_key)

    def entries(self, store: StoreName | None = None, source: str | None = None) -> list[CatalogueEntry]:
        """Return all backups, oldest first; raise KeyMissing if backups exist but none can be decrypted."""
        entries = self.all_entries(store, source)
        if entries and all(entry.is_key_missing for entry in entries):
            self.entry(entries[-1].backup.backup_id)  # raises the error that names the key
        return entries

    def readable_entries(self, store: StoreName | None = None, source: str | None = None) -> list[CatalogueEntry]:
        """Return the backups whose encryption key is available, so that a lost key does not block new backups."""
        return [entry for entry in self.all_entries(store, source) if not entry.is_key_missing]

    def entry(self, backup_id: str) -> CatalogueEntry:
        """Return one backup.

        Raises:
            NotFound: no backup has this id.
            CorruptCopy, KeyMissing: its record cannot be read.
        """
        for listed in self.list_backups():
            if listed.backup_id == backup_id and listed.exists:
                return self.read_entry(listed)
        raise NotFound("find", backup_id, "there is no such backup in the backup repository", _HINT)

    def backups(self, store: StoreName, source: str) -> list[Backup]:
        """Return the backups that are not FAILED, oldest first. Unlike `usable_entries`, the result may be empty."""
        return [entry.backup for entry in self.readable_entries(store, source) if entry.state is not BackupState.FAILED]

    def usable_entries(self, store: StoreName, source: str, at: datetime | None = None) -> list[CatalogueEntry]:
        """Return the backups that started at or before `at` and are not FAILED, oldest first.

        Raises:
            NotFound: there is none.
        """
        entries = [entry for entry in self.entries(store, source) if at is None or entry.backup.began_at <= at]
        usable = [entry for entry in entries if entry.state is not BackupState.FAILED]
        if not usable:
            period = f" from {at} or before" if at else ""
            cause = entries[-1].problem if entries else f"there is no backup{period}"
            raise NotFound("find", f"{store}/{source}", cause, _HINT)
        return usable

    def list_backups(self, store: StoreName | None = None, source: str | None = None) -> list[ListedBackup]:
        """List the backups by reading only object names in the bucket. Expired and unreadable backups are included."""
        prefix = RECORDS_PREFIX
        if store:
            prefix += f"{store}/{source}/" if source else f"{store}/"
        sizes_by_backup: dict[tuple[str, str, str], dict[str, int]] = {}
        for stat in self.vault.list_objects(prefix):
            _, store_name, source_name, backup_id, name = stat.key.split("/")
            if source in (None, source_name):
                sizes_by_backup.setdefault((store_name, source_name, backup_id), {})[name] = stat.size
        listing = []
        for (store_name, source_name, backup_id), sizes in sizes_by_backup.items():
            listing.append(_parse_listed_backup(StoreName(store_name), source_name, backup_id, sizes))
        # A service keeps its catalogue open for months, and must not accumulate the records of expired backups.
        for name in set(self._read) - {listed.record_prefix + UPLOADED for listed in listing}:
            if name.startswith(prefix):
                self._read.pop(name, None)
        return _mark_suspects(listing)

    def checks(self, backup: Backup) -> list[dict[str, object]]:
        """Return the results of all verifications and test restores of a backup, oldest first."""
        listing = self.list_backups(backup.store, backup.source)
        records = [record for listed in listing if listed.backup_id == backup.backup_id for record in listed.records]
        return [self.read_check(record) for record in records]

    def put_log(
        self,
        store: StoreName,
        source: str,
        incarnation: str,
        timeline: int,
        begins: str,
        ends: str,
        data: bytes,
    ) -> str:
        """Upload one piece of WAL or oplog to the backup repository, and return the name of the new object.

        Uploading the same bytes again does nothing.

        Raises:
            AlreadyExists: The same range of positions is already stored with different bytes.
        """
        prefix = _log_prefix(store, source, incarnation)
        name = f"{_position_key(prefix, timeline, begins)}-{encode_position(ends)}"
        # KeyMissing means that the range is already stored under a lost key. No new backup needs that range.
        with suppress(KeyMissing):
            self._put_once(name, data)
        return name

    def logs(self, store: StoreName, source: str, incarnation: str | None = None) -> list[LogRange]:
        """List the archived WAL or oplog ranges, ordered by incarnation (server identity), timeline and position.

        Only names are read, so `stored` has no plaintext size or hash. `vault.read(name)` authenticates the contents.
        """
        return list(self.iter_logs(store, source, incarnation))

    def iter_logs(
        self, store: StoreName, source: str, incarnation: str | None, since: tuple[int, str] | None = None
    ) -> Iterator[LogRange]:
        """Yield the archived WAL or oplog ranges lazily, starting at `since`, a (timeline, position) pair."""
        prefix = _log_prefix(store, source, incarnation)
        for stat in self.vault.list_objects(prefix, after=_position_key(prefix, *since) if since else ""):
            yield _parse_log_range(store, source, stat)

    def incarnations(self, store: StoreName, source: str) -> list[str]:
        """List the server identities (incarnations) with archived WAL or oplog, without listing every range."""
        prefix = _log_prefix(store, source, None)
        names = list[str]()
        after = ""
        while stat := next(self.vault.list_objects(prefix, after=after), None):
            names.append(stat.key.removeprefix(prefix).partition("/")[0])
            # "~" sorts after every timeline number, so the next listing starts at the next incarnation.
            after = f"{prefix}{names[-1]}/~"
        return names

    def logs_from(self, store: StoreName, source: str, incarnation: str, timeline: int, begins: str) -> list[LogRange]:
        """List the archived pieces of WAL or oplog on one timeline that start at or after the position `begins`."""
        prefix = f"{_log_prefix(store, source, incarnation)}{timeline:08x}/"
        stats = self.vault.list_objects(prefix, after=prefix + encode_position(begins))
        return [_parse_log_range(store, source, stat) for stat in stats]

    def covered_ranges(self, store: StoreName, source: str, incarnation: str) -> list[LogRange]:
        """List the archived WAL or oplog, with adjacent ranges merged.

        The merged ranges are only for finding gaps, and cannot be downloaded.
        """
        runs = ArchiveCoverage(_log_prefix(store, source, incarnation)).list_runs(self.vault)
        return [_parse_range_run(store, source, run) for run in runs]

    def poll_covered_ranges(
        self, store: StoreName, source: str, incarnation: str, since: tuple[int, str], rewind: Rewind
    ) -> list[LogRange]:
        """List which ranges of the WAL or oplog are archived, with adjacent ranges merged, for a periodic check.

        To save requests, long ranges that earlier calls have listed are not listed again. Ranges that end before
        `since`, a (timeline, position) pair, may be left out.
        """
        prefix = _log_prefix(store, source, incarnation)
        coverage = self._coverage.setdefault(prefix, ArchiveCoverage(prefix, rewind, self.relist_seconds))
        runs = coverage.list_runs(self.vault, _position_key(prefix, *since))
        return [_parse_range_run(store, source, run) for run in runs]

    @contextmanager
    def lease(
        self, store: StoreName, source: str, owner: str, now: datetime, renewals_max: int = 1
    ) -> Iterator[BackupLease]:
        """Hold the lease (an expiring lock) on one server's backups for the duration of the `with` block.

        A background thread renews the lease.

        Raises:
            LeaseHeld: Another process holds the lease.
        """
        key = (store, source)
        subject = f"{store}/{source}"
        # Lease requests do not wait out an outage: renewals are retried anyway, and a release must not hang.
        records = self.vault.without_waits()
        outage_max = timedelta(seconds=self.vault.transfer.outage_seconds)
        with hold_lease(
            records, subject, owner, now, self.expires_after, awaits_expiry=self.awaits_expiry, outage_max=outage_max,
            renewals_max=renewals_max,
        ) as lease:  # fmt: skip
            # The bucket has answered the lease requests, so from now on an outage is waited out.
            self.vault.transfer.record_answer()
            if key in self._held:
                raise LeaseHeld(
                    "lease",
                    subject,
                    "another task of this process already holds the lock on these backups",
                    "Wait until that task has finished, and try again.",
                )
            self._held[key] = lease
            try:
                yield lease
            finally:
                del self._held[key]

    def run_when_free[Result](self, store: StoreName, source: str, work: Callable[[], Result]) -> Result:
        """Run `work`, waiting and retrying whenever another process holds the source's lease that `work` needs.

        Raises:
            NoProgress: the lease was not free within `lease_wait_max`.
        """
        return retry_when_released(self.vault, f"{store}/{source}", self.expires_after, self.lease_wait_max, work)

    def mark_removed(self, listed: ListedBackup, reason: str, now: datetime) -> None:
        """Mark a backup as expired, which hides it from all readers. Its objects are deleted afterwards."""
        record = {"reason": reason, "at": now.isoformat()}
        with suppress(AlreadyExists):
            self.vault.put(listed.record_prefix + REMOVED, json.dumps(record, sort_keys=True).encode())

    def read_entry(self, listed: ListedBackup) -> CatalogueEntry:
        """Download the metadata of one backup; raise CorruptCopy or KeyMissing if it is unreadable."""
        name = listed.record_prefix + UPLOADED
        # The UPLOADED record never changes, so it can be cached. The state always comes from the listing.
        backup = self._read.get(name)
        if backup is None:
            backup = self._read.setdefault(name, convert_record(parse_backup(self.vault.read(name), name)))
        problem = ""
        if listed.state is BackupState.FAILED:
            failures = [record for record in listed.records if record.state is BackupState.FAILED]
            problem = str(self.read_check(failures[-1])["problem"])
        elif listed.failed_test_restore:
            problem = self._describe_failed_test_restore(listed.failed_test_restore)
        elif listed.suspected_from:
            problem = _SUSPECTED.format(listed.suspected_from)
        not_compared = (*list_not_compared(backup), *self._read_caveats(listed))
        return replace(self._build_entry(listed, backup), problem=problem, not_compared=not_compared)

    def _build_entry(self, listed: ListedBackup, backup: Backup) -> CatalogueEntry:
        entry = CatalogueEntry(
            backup,
            listed.state,
            listed.proven_at,
            has_failed_test_restore=listed.failed_test_restore is not None,
            suspected_from=listed.suspected_from,
        )
        return assume_bad([entry])[0] if self.assumes_bad else entry

    def _describe_failed_test_restore(self, record: CheckRecord) -> str:
        text = "its test restore failed, although the backup itself may be intact"
        try:
            return f"{text}: {self.read_check(record)['problem']}"
        except CorruptCopy, KeyMissing:  # an unreadable record must not keep a recovery from trying the backup
            return text

    def _read_caveats(self, listed: ListedBackup) -> list[str]:
        if not listed.has_caveats or listed.state is not BackupState.PROVEN:
            return []
        proofs = [record for record in listed.records if record.state is BackupState.PROVEN]
        try:
            # The monitor asks at every poll, and a record never changes.
            if proofs[-1].name not in self._caveats:
                self._caveats[proofs[-1].name] = list(self.read_check(proofs[-1])["details"].get("not_compared", ()))
            return self._caveats[proofs[-1].name]
        except CorruptCopy, KeyMissing:  # the backup itself may be intact
            return ["unknown parts, because the record of the test restore is unreadable"]

    def _entry_or_placeholder(self, listed: ListedBackup) -> CatalogueEntry:
        try:
            return self.read_entry(listed)
        except (CorruptCopy, KeyMissing) as exc:
            # One unreadable record must not hide the other backups. As FAILED, the placeholder is not chosen for a
            # restore, and retention still sees that the backup exists.
            problem = f"record cannot be read: {exc}"
            return CatalogueEntry(
                _placeholder_backup(listed), BackupState.FAILED, None, problem, isinstance(exc, KeyMissing)
            )

    def read_check(self, record: CheckRecord) -> dict[str, Any]:
        """Download the result of a backup check, as a dict that includes `details` and `problem`."""
        check = parse_json(self.vault.read(record.name), "read", record.name)
        if not isinstance(check, dict) or not {"details", "problem"} <= check.keys():
            raise CorruptCopy(
                "read",
                record.name,
                "the object should record the result of a backup's verification, but its format is wrong",
                _HINT,
            )
        return check

    def _check_complete(self, backup: Backup) -> None:
        sizes = {stat.key: stat.size for stat in self.vault.list_objects(backup.prefix)}
        for stored in backup.objects:
            if stored.name.startswith(backup.prefix) and sizes.get(stored.name) != stored.stored_bytes:
                hint = "The incomplete backup was not added to the list of backups. Repeat the backup."
                raise NotFound("publish", stored.name, "this object of the backup is missing from the bucket", hint)

        if backup.parent_id:
            siblings = self.list_backups(backup.store, backup.source)
            if not any(listed.backup_id == backup.parent_id and not listed.is_removed for listed in siblings):
                hint = "Take a full backup."
                raise NotFound(
                    "publish",
                    backup.backup_id,
                    f"this incremental backup is based on the backup {backup.parent_id}, which is missing",
                    hint,
                )

    def _put_once(self, name: str, data: bytes) -> None:
        """Store an object, and accept an existing one with the same bytes: an earlier response may have been lost."""
        try:
            self.vault.put(name, data)
        except AlreadyExists:
            if self.vault.read(name) != data:
                raise


def open_catalogue(settings: Settings | RecoverySettings | None = None, *, for_transfer: bool = False) -> Catalogue:
    """Open the catalogue of backups in the configured backup repository.

    If `settings` is omitted, only the repository's location and encryption key are loaded from the environment.
    """
    vault = open_vault(settings or load_recovery_settings(), for_transfer=for_transfer)
    return Catalogue(vault, policy_file=settings.policies if isinstance(settings, Settings) else None)


def new_backup_id(kind: BackupKind, now: datetime) -> str:
    """Generate a backup id such as `20261123T020000Z-full-0a1b2c`."""
    return f"{now.astimezone(UTC):{_ID_TIME}}-{kind}-{secrets.token_hex(3)}"


def mirror_to_postgres(catalogue: Catalogue, database: Postgres) -> int:
    """Update the copy of the backup list that PostgreSQL keeps for SQL queries. Return the number of backups."""
    mirrored = read_mirrored_states(database)
    by_id = {listed.backup_id: listed for listed in catalogue.list_backups() if listed.exists}
    changed = []
    for _, of_source in groupby(by_id.values(), key=lambda listed: (listed.store, listed.source)):
        for entry in catalogue.outline_entries(list(of_source)):
            # An outline lacks the problem, so a backup that has one is always read.
            is_current = mirrored.get(entry.backup.backup_id) == (entry.reported_state, entry.proven_at, entry.problem)
            if not is_current or not (entry.is_recoverable or entry.problem):
                changed.append(by_id[entry.backup.backup_id])
    mirror_catalogue(database, list(by_id), catalogue.read_entries(changed))
    return len(by_id)


def parse_start_time(backup_id: str) -> datetime:
    """Parse the start time from a backup id."""
    return datetime.fromisoformat(backup_id.split("-")[0])


def _log_prefix(store: StoreName, source: str, incarnation: str | None) -> str:
    return f"log/{store}/{source}/" + (f"{incarnation}/" if incarnation else "")


def _position_key(log_prefix: str, timeline: int, position: str) -> str:
    return f"{log_prefix}{timeline:08x}/{encode_position(position)}"


def _parse_range_run(store: StoreName, source: str, run: RangeRun) -> LogRange:
    name = f"{run.begins}-{run.ends.rpartition('/')[2]}"
    return _parse_log_range(store, source, ObjectStat(name, 0, "", run.stored_at))


def _parse_log_range(store: StoreName, source: str, stat: ObjectStat) -> LogRange:
    _, _, _, incarnation, timeline, positions = stat.key.split("/")
    begins, _, ends = positions.partition("-")
    stored = StoredObject(stat.key, 0, stat.size, "")
    span = (decode_position(begins), decode_position(ends))
    return LogRange(store, source, incarnation, int(timeline, 16), *span, stored=stored, stored_at=stat.modified_at)


def _parse_listed_backup(store: StoreName, source: str, backup_id: str, sizes: Mapping[str, int]) -> ListedBackup:
    prefix = record_prefix(store, source, backup_id)
    records = []
    failed_test_restores = []
    for name in sizes:
        if name.startswith(_UNRESTORED):
            failed_at = datetime.fromisoformat(name.removeprefix(_UNRESTORED))
            failed_test_restores.append(CheckRecord(BackupState.FAILED, failed_at, prefix + name))
        state, dash, checked_at = name.partition("-")
        # Only the records of checks have a time in their name. The other records do not.
        if dash:
            records.append(CheckRecord(BackupState(state), datetime.fromisoformat(checked_at), prefix + name))
    records.sort(key=lambda record: (record.at, _RANKS[record.state]))
    listed = ListedBackup(
        store, source, backup_id, UPLOADED in sizes, REMOVED in sizes, tuple(records), sizes.get(UPLOADED, 0),
        _CAVEATS in sizes,
    )  # fmt: skip
    last_failure = max(failed_test_restores, key=lambda record: record.at, default=None)
    if last_failure and (listed.proven_at is None or listed.proven_at <= last_failure.at):
        return replace(listed, failed_test_restore=last_failure)
    return listed


def _mark_suspects(listing: Sequence[ListedBackup]) -> list[ListedBackup]:
    """Flag the untested backups that may share the fault of a backup whose test restore failed.

    A flagged backup gets the failed backup's ID in `suspected_from`. Only backups of the same server are compared.
    """
    outcomes: dict[tuple[StoreName, str], dict[str, bool | None]] = {}
    for listed in sorted(listing, key=_order_taken):
        if not listed.exists:
            continue
        of_source = outcomes.setdefault((listed.store, listed.source), {})
        if listed.failed_test_restore:
            of_source[listed.backup_id] = False
        elif listed.state is BackupState.PROVEN:
            of_source[listed.backup_id] = True
        elif listed.state is not BackupState.FAILED:  # damaged bytes say nothing about the other backups
            of_source[listed.backup_id] = None
    suspects = {source_key: find_suspects(of_source) for source_key, of_source in outcomes.items()}
    marked = []
    for listed in listing:
        failed_id = suspects.get((listed.store, listed.source), {}).get(listed.backup_id)
        marked.append(replace(listed, suspected_from=failed_id) if failed_id else listed)
    return marked


def _order_taken(listed: ListedBackup) -> tuple[str, datetime]:
    """Return a key that sorts backups in the order in which they were taken.

    Backup IDs are precise only to the second, so the time of the first check breaks ties.
    """
    checks = filter(None, (*listed.records, listed.failed_test_restore))
    return listed.backup_id.partition("-")[0], min((check.at for check in checks), default=NEVER)


def _placeholder_backup(listed: ListedBackup) -> Backup:
    """Build a minimal `Backup` from the kind and start time in its ID, for when its metadata is not downloaded."""
    start_time = parse_start_time(listed.backup_id)
    kind = BackupKind(listed.backup_id.split("-")[1])
    return Backup(
        backup_id=listed.backup_id,
        store=listed.store,
        source=listed.source,
        kind=kind,
        parent_id=None,
        incarnation="",
        began_at=start_time,
        ended_at=start_time,
        begins="",
        ends="",
        objects=(),
    )
