"""Data classes that describe backups, backup schedules, and archived WAL and oplog.

A *position* is a place in a database's change log, written in that database's notation: an LSN such as `0/3000028` for
PostgreSQL, `seconds,increment` for MongoDB, and an offset for Redis. For other systems it is empty. Every restore
starts a new history of the server (an *incarnation*), and positions from different histories cannot be compared.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, time, timedelta
from enum import StrEnum
from typing import cast

from tiering.model.text import abbreviate

PLATFORM = "platform"
"""The name under which the MongoDB of TradingAgents-CN is backed up. Recoveries and recovery tests do not restore
it.
"""


class StoreName(StrEnum):
    """The databases and other kinds of data that Tiering can back up."""

    POSTGRESQL = "postgresql"
    MONGODB = "mongodb"
    REDIS = "redis"
    APPLICATION_DATA = "application_data"
    CONFIGURATION = "configuration"
    LAKE = "lake"


class BackupKind(StrEnum):
    """The type of a backup."""

    FULL = "full"
    INCREMENTAL = "incremental"
    AOF = "aof"


class BackupPeriod(StrEnum):
    """A week, month or year in UTC. Long-term retention can keep one full backup per period."""

    WEEKLY = "weekly"
    MONTHLY = "monthly"
    YEARLY = "yearly"


class BackupMethod(StrEnum):
    """How PostgreSQL is backed up. AUTO is physical where the server allows that."""

    AUTO = "auto"
    PHYSICAL = "physical"
    LOGICAL = "logical"
    PGBACKREST = "pgbackrest"


LOGICAL_SUFFIX = "-logical"
"""The suffix of a logical backup's ID. It lets a listing show the method without the encryption key."""

PGBACKREST_SUFFIX = "-pgbackrest"
"""The ID suffix of a backup whose data is in a pgBackRest repository."""


def method_of(backup_id: str) -> BackupMethod:
    """Return whether a PostgreSQL backup is physical, logical or taken by pgBackRest, based on the suffix of its ID."""
    if backup_id.endswith(LOGICAL_SUFFIX):
        return BackupMethod.LOGICAL
    return BackupMethod.PGBACKREST if backup_id.endswith(PGBACKREST_SUFFIX) else BackupMethod.PHYSICAL


OMITTED = "omitted"
"""The fact of a backup that names the tables, collections or files that it should have, but could not read."""
UNREAD = "what this machine cannot read"
UNREFRESHED = "materialized views that a recovery would leave empty"
"""How the stored results of a test restore begin if it had to skip something."""


class BackupState(StrEnum):
    """The verification status of a backup: uploaded, read back (VERIFIED), test-restored (PROVEN) or failed.

    Each state is recorded once, and only FAILED overrides an earlier state.
    """

    UPLOADED = "UPLOADED"
    VERIFIED = "VERIFIED"
    PROVEN = "PROVEN"
    FAILED = "FAILED"


@dataclass(frozen=True, slots=True)
class StoredObject:
    """An encrypted object in the backup repository.

    Attributes:
        name: The object's name. The encryption authenticates the name, so objects cannot be swapped.
        size_bytes: The size before compression and encryption.
        stored_bytes: The size after compression and encryption.
        sha256: The hex digest of the stored object. Empty if it was not looked up.
    """

    name: str
    size_bytes: int
    stored_bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class ChunkTotals:
    """The number and the sizes of the deduplicated chunks that a backup uses."""

    count: int
    size_bytes: int
    stored_bytes: int

    @classmethod
    def of(cls, table: Iterable[StoredObject]) -> ChunkTotals:
        """Total the chunks of a backup, counting a repeated chunk only once."""
        chunks = {chunk.name: chunk for chunk in table}.values()
        return cls(len(chunks), sum(chunk.size_bytes for chunk in chunks), sum(chunk.stored_bytes for chunk in chunks))


CLOCK_AHEAD_MAX = timedelta(hours=24)
"""How far two clocks may differ. A backup that is dated further in the future has an unknown age."""

UPLOAD_SECONDS = {StoreName.POSTGRESQL: 0.2, StoreName.MONGODB: 0.4}
"""The default number of seconds for which the WAL or oplog archiver collects commits before it uploads them."""

IDLE_UPLOAD_SECONDS_MAX = 40.0
"""The longest time that the WAL or oplog archiver delays an upload that contains only heartbeat records.

This stays below the one minute after which archive lag raises an alert.
"""

MONTH = timedelta(days=30)
"""The length of a month in cost estimates and for `REREAD_PERCENT`."""

REREAD_PERCENT = 25
"""The default percentage of a backup's older deduplicated chunks that are read again each month to verify them."""

WAL_ENDS = "wal_ends"
"""The key in `Backup.facts` of the LSN up to which WAL is needed to restore to the backup's end time.

This LSN can be later than `Backup.ends`.
"""

HAS_ALL_BLOCKS = "has_all_blocks"
"""The key in `Backup.facts` that marks an incremental backup as checked against the server's WAL summaries."""


@dataclass(frozen=True, slots=True)
class Backup:
    """The metadata of one backup, as recorded in the backup catalog.

    Attributes:
        backup_id: A unique ID of the form `<UTC time>-<kind>-<random>`, which sorts by start time.
        source: The server or database that was backed up, such as "hot".
        parent_id: The backup that an incremental backup is based on.
        incarnation: Identifies the server history that `begins` and `ends` belong to. Every restore starts a new
            history.
        ended_at: When the backup's last object was stored.
        begins: The WAL or oplog position at which a restore starts to replay.
        ends: The position from which the restored database is consistent.
        objects: The stored objects that belong only to this backup, in restore order.
        facts: Database-specific metadata for the restore, such as versions and file names. It contains no secrets.
        chunks: For backups of files, the totals of the deduplicated chunks, which other backups may share.
    """

    backup_id: str
    store: StoreName
    source: str
    kind: BackupKind
    parent_id: str | None
    incarnation: str
    began_at: datetime
    ended_at: datetime
    begins: str
    ends: str
    objects: tuple[StoredObject, ...]
    facts: Mapping[str, object] = field(default_factory=dict)
    chunks: ChunkTotals | None = None

    @property
    def sort_key(self) -> tuple[str, datetime, str]:
        """A key that sorts backups oldest first.

        The time in a backup's ID has only whole seconds, so the exact start time decides between backups of the same
        second.
        """
        return self.backup_id.partition("-")[0], self.began_at, self.backup_id

    @property
    def omitted(self) -> tuple[str, ...]:
        """The names of what this backup should have, but lacks. What the policy's `may_omit` allows is not listed."""
        return tuple(cast("list[str]", self.facts.get(OMITTED, ())))

    @property
    def is_logical(self) -> bool:
        """Whether this backup is a logical PostgreSQL dump.

        A dump has no WAL positions or `incarnation`, and `began_at` is the time of its snapshot.
        """
        return self.backup_id.endswith(LOGICAL_SUFFIX)

    @property
    def extensions(self) -> set[str]:
        """The names of the extensions in the databases of a physical PostgreSQL backup."""
        by_database = cast("dict[str, dict[str, str]]", self.facts.get("extensions", {}))
        return {name for versions in by_database.values() for name in versions}

    @property
    def is_pgbackrest(self) -> bool:
        """Whether the backup's data is in a pgBackRest repository.

        The attributes `objects` and `incarnation` are empty for such a backup.
        """
        return self.backup_id.endswith(PGBACKREST_SUFFIX)

    @property
    def recorded_at(self) -> datetime:
        """The start of the run that recorded this backup. pgBackRest may have taken the backup much earlier."""
        recorded_at = self.facts.get("recorded_at")
        return datetime.fromisoformat(str(recorded_at)) if recorded_at else self.began_at

    def is_dated_after(self, now: datetime) -> bool:
        """Return whether the backup's start is so far after `now` that a clock must have been wrong."""
        return self.began_at - now > CLOCK_AHEAD_MAX

    @property
    def may_lack_blocks(self) -> bool:
        """Whether this incremental backup might lack changed blocks, because it was not checked against the WAL
        summaries.
        """
        return self.kind is BackupKind.INCREMENTAL and not self.facts.get(HAS_ALL_BLOCKS)

    @property
    def size_bytes(self) -> int:
        """The backup's size before compression and encryption."""
        if self.is_pgbackrest:
            return int(str(self.facts.get("file_bytes", 0)))
        return sum(stored.size_bytes for stored in self.objects) + (self.chunks.size_bytes if self.chunks else 0)

    @property
    def stored_bytes(self) -> int:
        """The backup's stored size, after compression and encryption."""
        if self.is_pgbackrest:
            return int(str(self.facts.get("repository_bytes", 0)))
        return sum(stored.stored_bytes for stored in self.objects) + (self.chunks.stored_bytes if self.chunks else 0)

    @property
    def prefix(self) -> str:
        """The key prefix of this backup's objects in the backup repository."""
        return f"backups/{self.store}/{self.source}/{self.backup_id}/"


@dataclass(frozen=True, slots=True)
class CatalogueEntry:
    """A backup together with the results of verifying it.

    Attributes:
        proven_at: When the backup last passed a test restore.
        problem: Why the backup does not count as recoverable. Empty if it does.
        is_key_missing: Whether the key that decrypts the backup's record is missing, so that `backup` is a placeholder.
        not_compared: The data that the test restore does not compare with the original server.
        has_failed_test_restore: Whether the last test restore failed. Unless `state` is FAILED, the backup may be
            intact.
        suspected_from: For an untested backup, the ID of a failed backup that may have the same defect.
    """

    backup: Backup
    state: BackupState
    proven_at: datetime | None = None
    problem: str = ""
    is_key_missing: bool = False
    not_compared: tuple[str, ...] = field(default=(), compare=False)
    has_failed_test_restore: bool = field(default=False, kw_only=True)
    suspected_from: str = field(default="", kw_only=True)

    @property
    def is_recoverable(self) -> bool:
        """Whether reports count this backup as usable: it is neither reported as failed nor marked as suspect.

        A restore is less strict, and may try any backup whose `state` is not FAILED.
        """
        return self.reported_state is not BackupState.FAILED and not self.suspected_from

    @property
    def reported_state(self) -> BackupState:
        """The state that users see: FAILED after a failed test restore, whatever the cause was."""
        return BackupState.FAILED if self.has_failed_test_restore else self.state

    @property
    def unread(self) -> list[str]:
        """Descriptions of the tables, indexes and views that a passed test restore could not read or refresh."""
        return [text for text in self.not_compared if text.startswith((UNREAD, UNREFRESHED))]

    @property
    def gaps(self) -> str:
        """What the backup lacks or its test restore could not read, without the policy's consent. Empty if complete."""
        omitted = [f"it lacks {abbreviate(self.backup.omitted)}"] if self.backup.omitted else []
        return "; ".join([*omitted, *(f"its test restore skipped {text}" for text in self.unread)])

    @property
    def label(self) -> str:
        """The state for users. An INCOMPLETE backup can be restored, but is never called PROVEN."""
        return "INCOMPLETE" if self.gaps and self.reported_state is not BackupState.FAILED else str(self.reported_state)

    @property
    def caveats(self) -> list[str]:
        """Notes on what was left out of the backup and what its test restore does not compare."""
        caveats = []
        if left_out := cast("list[str]", self.backup.facts.get("left_out")):
            caveats.append(f"not in the backup: {'; '.join(left_out)}")
        if self.not_compared:
            caveats.append(f"not compared: {'; '.join(self.not_compared)}")
        return caveats


@dataclass(frozen=True, slots=True)
class SourceSizes:
    """The sizes of one server's or bucket's backups, which are used to estimate storage costs.

    Attributes:
        stored_bytes: The size of the newest backup of each kind. For incremental backups, this is their mean size.
        monthly_new_bytes: How many bytes of new deduplicated chunks the backups of files add per month.
        chunk_count: The number of chunks in the newest backup.
        version_count: The number of S3 objects of the cold tier that the newest backup lists.
    """

    store: StoreName
    source: str
    stored_bytes: Mapping[BackupKind, int]
    backup_count: int = 1
    monthly_new_bytes: float = 0.0
    chunk_count: int = 0
    version_count: int = 0
    is_logical: bool = False

    @property
    def full_bytes(self) -> int:
        """The size of the newest full backup."""
        return self.stored_bytes.get(BackupKind.FULL, 0)


@dataclass(frozen=True, slots=True)
class LogRange:
    """An archived range of WAL or oplog, which contains every change with `begins <= position < ends`.

    Attributes:
        timeline: The PostgreSQL timeline of the WAL, or 0 for other kinds of database.
        stored_at: The time at which the range was archived, according to the object store's clock.
    """

    store: StoreName
    source: str
    incarnation: str
    timeline: int
    begins: str
    ends: str
    stored: StoredObject
    stored_at: datetime


@dataclass(frozen=True, slots=True)
class ZonedCron:
    """A cron expression and its time zone."""

    expression: str
    timezone: str = "UTC"


@dataclass(frozen=True, slots=True)
class BackupSchedule:
    """The schedule for one kind of backup (such as full or incremental) of one database.

    Attributes:
        times: The daily start times in UTC, ascending.
        on_change: Whether a backup is also taken whenever something has changed.
        crons: Cron schedules for the start times that are not the same every day in UTC.
    """

    kind: BackupKind
    times: tuple[time, ...]
    on_change: bool = False
    crons: tuple[ZonedCron, ...] = ()


@dataclass(frozen=True, slots=True)
class RestoreSchedule:
    """The schedule for test restores of a database's newest backups, and the longest interval between two tests."""

    crons: tuple[ZonedCron, ...]
    interval: timedelta


@dataclass(frozen=True, slots=True)
class PgBackRestRules:
    """The policy settings for backups with `method: pgbackrest`.

    Attributes:
        stanzas: The pgBackRest stanza of each PostgreSQL server.
        repo: The number of the repository in pgBackRest's configuration.
        follows: Whether the user runs the backups at the scheduled times, so that Tiering only records and tests them.
    """

    stanzas: Mapping[str, str]
    repo: int = 1
    follows: bool = False


@dataclass(frozen=True, slots=True)
class StoreStrategy:
    """The backup schedules and retention periods for one system, such as PostgreSQL or MongoDB.

    Attributes:
        schedules: One schedule per kind of backup, in the order of the policy file.
        log_window: How far back point-in-time recovery is possible. None without continuous archiving.
        test_restore: When test restores run. None if every backup is tested immediately.
        long_term: How long weekly, monthly and yearly backups are kept.
        may_omit: Patterns for the names of tables, collections or files without which a backup is still complete.
    """

    store: StoreName
    schedules: tuple[BackupSchedule, ...]
    retention: Mapping[BackupKind, timedelta]
    log_window: timedelta | None = None
    method: BackupMethod = BackupMethod.AUTO
    pgbackrest: PgBackRestRules | None = field(default=None, kw_only=True)
    test_restore: RestoreSchedule | None = field(default=None, kw_only=True)
    long_term: Mapping[BackupPeriod, timedelta] = field(default_factory=dict, kw_only=True)
    may_omit: tuple[str, ...] = field(default=(), kw_only=True)

    @property
    def is_followed(self) -> bool:
        """Whether the user runs pgBackRest, so that Tiering only records and tests the backups."""
        return self.pgbackrest is not None and self.pgbackrest.follows


@dataclass(frozen=True, slots=True)
class BackupStrategy:
    """The `backup_strategy:` section of the policy file."""

    stores: tuple[StoreStrategy, ...]

    @property
    def archived(self) -> tuple[StoreName, ...]:
        """The databases whose WAL or oplog is archived continuously."""
        return tuple(strategy.store for strategy in self.stores if strategy.log_window is not None)

    @property
    def streamed(self) -> tuple[StoreName, ...]:
        """The databases whose WAL or oplog is archived by Tiering itself rather than by pgBackRest."""
        return tuple(strategy.store for strategy in self.stores if strategy.log_window and not strategy.pgbackrest)

    def of(self, store: StoreName) -> StoreStrategy | None:
        """Return the backup settings for one system, such as PostgreSQL, or None if the policy file has none."""
        return next((strategy for strategy in self.stores if strategy.store is store), None)


_LSN = re.compile(r"([0-9A-Fa-f]{1,8})/([0-9A-Fa-f]{1,8})")
_SECONDS = re.compile(r"(\d{1,10}),(\d{1,10})")
_OFFSET = re.compile(r"\d{1,20}")


def lsn_number(text: str) -> int:
    """Parse an LSN such as `0/3000028`; raise ValueError for anything else."""
    high, slash, low = text.partition("/")
    if not slash:
        raise ValueError(f"not an LSN: {text!r}")
    return int(high, 16) << 32 | int(low, 16)


def lsn_text(position: int) -> str:
    """Format an LSN as `0/3000028`."""
    return f"{position >> 32:X}/{position & 0xFFFFFFFF:X}"


def encode_position(position: str) -> str:
    """Encode a WAL, oplog or Redis position as fixed-width text, so that object names sort in log order.

    Raises:
        ValueError: The position is not an LSN, a `seconds,increment` timestamp or an offset.
    """
    if match := _LSN.fullmatch(position):
        return f"{int(match[1], 16):08X}{int(match[2], 16):08X}"
    if match := _SECONDS.fullmatch(position):
        return f"{int(match[1]):010d}.{int(match[2]):010d}"
    if _OFFSET.fullmatch(position):
        return f"{int(position):020d}"
    raise ValueError(f"not a log position: {position!r}")


def decode_position(encoded: str) -> str:
    """Decode a log position that `encode_position` encoded for an object name. Raise ValueError for other text."""
    if len(encoded) == 16 and "." not in encoded:
        return lsn_text(int(encoded, 16))
    if len(encoded) == 21 and encoded[10] == ".":
        return f"{int(encoded[:10])},{int(encoded[11:])}"
    if len(encoded) == 20:
        return str(int(encoded))
    raise ValueError(f"not an encoded log position: {encoded!r}")
