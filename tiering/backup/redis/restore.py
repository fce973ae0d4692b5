"""Restore Redis: load the snapshots into scratch servers, check them, and copy their keys to the destination.

Scratch servers are needed because Redis loads a snapshot only at startup, and then claims the slots of the keys in it.
Copying with DUMP and RESTORE works for a running destination with any topology and any node names.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from errno import EDQUOT, ENOSPC
from pathlib import Path
from tempfile import TemporaryFile

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, no_progress
from tiering.backup.hints import DAMAGED_BACKUP_HINT, OTHER_BACKUP_HINT
from tiering.backup.interface import with_outcome
from tiering.backup.redis.take import MasterNodeBackup, master_parts
from tiering.backup.stores.redis.keys import (
    copy_keys,
    count_keys,
    database_number,
    forget_erasures,
    list_used_databases,
    read_loaded_keys,
    with_database,
)
from tiering.backup.stores.redis.outdated import remove_outdated_keys
from tiering.backup.stores.redis.undo import KeyUndoLog
from tiering.errors import CorruptCopy, HeldError, StoreFull, TieringError, VerificationError
from tiering.model.backup import Backup, StoredObject
from tiering.model.hash_slots import SLOTS, Slots
from tiering.model.text import plural
from tiering.stores.temporary import temporary_directory
from tiering.upgrade.readers.backups import choose_redis_database

log = logging.getLogger(__name__)

Servers = Callable[[Sequence[Path], Sequence[Slots], Path | None], AbstractContextManager[Sequence[SecretStr]]]
"""A function that starts temporary Redis servers on a backup's files, and yields their URLs.

It starts one master for each snapshot or AOF directory, with the given slots, under a parent directory. Without slots
it starts a standalone server. See `embedded/scratch/redis.py`.
"""


@dataclass(frozen=True, slots=True)
class LoadedRedisBackup:
    """A Redis backup that has been loaded into temporary servers.

    Attributes:
        urls: The URLs of the temporary masters, in the backup's order. Each selects the logical database that was
            backed up.
        expired: The number of keys whose TTL had passed when they were loaded.
        master_keys: The number of keys that each master found in its files, including the expired keys.
    """

    backup: Backup
    urls: tuple[SecretStr, ...]
    keys: int
    expired: int
    master_keys: tuple[int, ...]


@contextmanager
def open_loaded_backup(
    catalogue: Catalogue, backup: Backup, servers: Servers, scratch: Path | None = None
) -> Iterator[LoadedRedisBackup]:
    """Load a Redis backup into temporary servers, and check their key counts and hash slots against the backup's.

    Raises:
        CorruptCopy: an object is damaged, in which case no server was started, or a key count differs.
        VerificationError: the slot map is incomplete or does not match the keys.
    """
    parts = master_parts(backup)
    is_cluster = bool(backup.facts["is_cluster"])
    check_slot_map(backup, parts)
    with ExitStack() as stack:
        temp_dir = Path(stack.enter_context(temporary_directory("tiering-redis-", scratch)))
        files = [
            _fetch_master_files(catalogue, part, temp_dir / f"master-{number}") for number, part in enumerate(parts)
        ]
        slots = [part.slots for part in parts] if is_cluster else []
        urls = tuple(stack.enter_context(servers(files, slots, scratch)))
        counts = [_check_loaded_keys(backup, part, url) for part, url in zip(parts, urls, strict=True)]
        expired = sum(expired_count for _, expired_count in counts)
        urls = tuple(with_database(url, int(str(backup.facts.get("database", 0)))) for url in urls)
        keys = sum(part.keys for part in parts) - expired if is_cluster else read_loaded_keys(urls[0]).keys
        yield LoadedRedisBackup(backup, urls, keys, expired, tuple(map(sum, counts)))


def check_slot_map(backup: Backup, parts: Sequence[MasterNodeBackup]) -> None:
    """Raise VerificationError unless every slot of a cluster backup belongs to exactly one master."""
    if not backup.facts["is_cluster"]:
        return
    slots: list[int] = []
    for part in parts:
        for begin, end in part.slots:
            slots.extend(range(begin, end + 1))
    if sorted(slots) != list(range(SLOTS)):
        cause = (
            f"the Redis backup's slot map has {len(set(slots))} of {SLOTS} slots, {len(slots) - len(set(slots))} of "
            "them twice. A valid backup assigns each Redis Cluster hash slot to exactly one master"
        )
        raise VerificationError("load", backup.backup_id, cause, OTHER_BACKUP_HINT)


def restore_keys(
    catalogue: Catalogue,
    backup: Backup,
    into: SecretStr,
    servers: Servers,
    *,
    is_approved: bool = False,
    with_sessions: bool = False,
    scratch: Path | None = None,
    progress: Progress = no_progress,
) -> int:
    """Copy the unexpired keys of a backup into a running server or cluster, and return the resulting key count.

    Cache entries are left out. Sessions are copied only with `with_sessions`, and never replace a session that already
    exists in the destination. After an error or Ctrl-C, the destination's keys get their earlier values back. After a
    crash, the restore can be run again with `is_approved`.

    Raises:
        HeldError: the destination has keys, and replacing them was not approved; nothing was written.
        VerificationError: the backup fails the checks of `open_loaded_backup`, or the destination's key count is wrong
            afterwards.
    """
    keys_before = count_keys(into)
    if keys_before and not is_approved:
        hint = "Choose an empty destination. To replace keys that have the same names, pass --overwrite."
        raise HeldError("restore", f"redis/{backup.source}", f"the destination has {plural(keys_before, 'key')}", hint)
    # The backup is loaded and checked first, so that a damaged one never changes the destination.
    with open_loaded_backup(catalogue, backup, servers, scratch) as copy, _undone_on_error(into, scratch) as undo_log:
        sources = _choose_sources(copy, into)
        expiring = sum(part.expiring for part in master_parts(backup))
        # A backup from before the first erasure has no marker to replace the destination's.
        forget_erasures(into)
        for number, url in enumerate(sources):
            expiring -= remove_outdated_keys(url, into, with_sessions=with_sessions)
            copied = copy_keys(url, into, before_write=undo_log.record, before_add=undo_log.record_added)
            progress(copied, f"master {number}")
        keys_after = count_keys(into)
        source_keys = count_keys(sources[0])  # any node counts the keys of all masters
        # Keys keep expiring on both sides. Only those may be missing, and an empty destination must gain no others.
        is_short = keys_after < source_keys - max(expiring, 0)
        if is_short or (not keys_before and keys_after > copy.keys):
            cause = (
                f"the key counts do not match: the destination has {plural(keys_after, 'key')} after copying "
                f"{source_keys:,}"
            )
            raise VerificationError(
                "restore",
                backup.backup_id,
                cause,
                "Check that the destination has enough memory and no other client writes to it. Then repeat the "
                "restore.",
            )
    return keys_after


@contextmanager
def _undone_on_error(into: SecretStr, scratch: Path | None) -> Iterator[KeyUndoLog]:
    with TemporaryFile(dir=scratch) as file, closing(KeyUndoLog(into, file)) as undo_log:
        try:
            yield undo_log
        except TieringError as exc:
            raise with_outcome(exc, _undo_writes(undo_log)) from exc
        except BaseException:
            log.warning(_undo_writes(undo_log))
            raise


def _undo_writes(undo_log: KeyUndoLog) -> str:
    """Undo the writes of a failed Redis restore, and return a sentence that describes the destination's state."""
    try:
        undo_log.undo()
    except TieringError:
        return "the destination has some keys of the backup and some of its own: repeat the restore"
    return "the keys that were written have their earlier values again"


def _choose_sources(copy: LoadedRedisBackup, into: SecretStr) -> tuple[SecretStr, ...]:
    """Return the URLs of the temporary Redis servers from which to copy the restored keys.

    A standalone server's snapshot contains all logical databases, but only one of them is restored.
    """
    if copy.backup.facts["is_cluster"]:
        return copy.urls
    [url] = copy.urls
    used = list_used_databases(url)
    url = with_database(url, choose_redis_database(copy.backup, database_number(into), used))
    if others := [number for number in used if number != database_number(url)]:
        log.warning("restoring Redis database %d only; the backup also has keys in %s", database_number(url), others)
    return (url,)


def _fetch_master_files(catalogue: Catalogue, part: MasterNodeBackup, path: Path) -> Path:
    if not part.files:
        return _write_file(catalogue, part.objects, path)
    path.mkdir(mode=0o700)
    for name, objects in part.files:
        # The names come from the server's manifest, and must not lead out of the directory.
        if name != os.path.basename(name) or name.startswith("."):
            raise CorruptCopy(
                "load",
                name,
                "this name in the Redis backup is not a valid name for an append-only file",
                DAMAGED_BACKUP_HINT,
            )
        _write_file(catalogue, objects, path / name)
    return path


def _write_file(catalogue: Catalogue, objects: Sequence[StoredObject], path: Path) -> Path:
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            for stored in objects:
                file.write(catalogue.vault.fetch(stored))
    except OSError as exc:
        if exc.errno not in (ENOSPC, EDQUOT):
            raise
        hint = "Set TIERING_SCRATCH_DIR to another file system. No server was started."
        raise StoreFull("load", str(path), "the scratch directory's file system is full", hint) from exc
    return path


def _check_loaded_keys(backup: Backup, part: MasterNodeBackup, url: SecretStr) -> tuple[int, int]:
    """Check that a temporary Redis server has loaded the keys that the backup recorded for one master.

    Return the number of loaded keys and the number of expired keys.
    """
    state = read_loaded_keys(url)
    subject = f"{backup.backup_id} master {part.node_id[:8]}"
    if part.files:
        # Redis replays an AOF in full and then removes the expired keys, without counting them.
        expired = part.keys - state.keys
        is_complete = 0 <= expired <= part.expiring
    else:
        expired = state.expired
        is_complete = state.loaded + expired == part.keys
        if not backup.facts["is_cluster"] and (expired or len(list_used_databases(url)) > 1):
            # The record counts only the snapshot's first logical database.
            is_complete = state.loaded + expired >= part.keys
    loaded = state.keys if part.files else state.loaded
    if not is_complete:
        key_count = plural(loaded, "key was", "keys were")
        cause = (
            f"the number of Redis keys does not match the backup: {key_count} loaded and {expired} expired, but the "
            f"backup records {part.keys} ({part.expiring} with TTL)"
        )
        raise CorruptCopy("load", subject, cause, OTHER_BACKUP_HINT)

    foreign_slots = state.slots - {slot for begin, end in part.slots for slot in range(begin, end + 1)}
    if foreign_slots:
        cause = (
            "the Redis Cluster backup is inconsistent: this master's snapshot has keys in "
            f"{plural(len(foreign_slots), 'slot')} of other masters, including slot {min(foreign_slots)}"
        )
        raise VerificationError("load", subject, cause, f"{OTHER_BACKUP_HINT}")
    return loaded, expired
