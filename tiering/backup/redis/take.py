"""Back up Redis: an RDB snapshot or the append-only files of every master, with the slot map.

The masters are backed up at slightly different times, so a value that spans slots may be restored partially. This is
acceptable because Redis is a cache here: only sessions exist nowhere else, and each session lives in one slot.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, cast

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id, no_progress
from tiering.backup.hints import LIST_BACKUPS_HINT, OTHER_BACKUP_HINT
from tiering.backup.plan.source_inventory import SourceReading
from tiering.backup.source_inventory import save_source_inventory
from tiering.backup.stores.redis.append_only import FilePrefix, open_aof_files
from tiering.backup.stores.redis.keys import database_number
from tiering.backup.stores.redis.source_reading import read_master
from tiering.backup.vault.encrypted import BLOCK_BYTES
from tiering.errors import CommitConflict, NotFound, PermanentError, StoreUnavailable
from tiering.model.backup import Backup, BackupKind, StoredObject, StoreName
from tiering.model.hash_slots import SLOTS, Slots
from tiering.model.text import TimeStyle, format_time
from tiering.stores.activity import record_store_call
from tiering.stores.redis.slots import read_topology
from tiering.stores.redis.snapshot import open_snapshot
from tiering.stores.redis.topology import ClusterMaster, ClusterTopology, node_url
from tiering.stores.scratch_space import require_scratch_space

_SPARE_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class MasterNodeBackup:
    """The part of a Redis backup that belongs to one master node.

    Attributes:
        slots: The inclusive ranges of hash slots that the master served. Empty for a standalone server.
        keys: The number of keys, as reported by the server.
        expiring: The number of keys that have a TTL.
        offset: The master's replication offset.
        files: For an AOF backup, the name and the stored objects of each file, starting with the AOF manifest.
    """

    node_id: str
    slots: Slots
    keys: int
    expiring: int
    offset: int
    objects: tuple[StoredObject, ...]
    files: tuple[tuple[str, tuple[StoredObject, ...]], ...] = ()


def take_redis_backup(
    catalogue: Catalogue, url: SecretStr, source: str, now: datetime, progress: Progress = no_progress, *,
    kind: BackupKind = BackupKind.FULL, scratch_dir: Path | None = None,
) -> Backup:  # fmt: skip
    """Back up every master in turn, so that only one forks at a time. `url` may be that of any cluster node.

    A full backup streams RDB snapshots, and the user must be allowed to replicate. An AOF backup copies files, so the
    data directories must be on this machine, and the user must be allowed to read the server's configuration.

    Raises:
        LeaseHeld: another backup of this source is running.
        StoreUnavailable: a master is unreachable, or some slots are not served.
        CommitConflict: slots migrated during the backup, or a master kept rewriting its AOF. Retry later.
        PermanentError: AOF is disabled on a master, or its files are on another machine.
    """
    take_part = partial(_take_rdb, scratch_dir) if kind is BackupKind.FULL else _take_aof
    backup_id = new_backup_id(kind, now)
    prefix = f"backups/{StoreName.REDIS}/{source}/{backup_id}/"
    with catalogue.lease(StoreName.REDIS, source, backup_id, now):
        before = read_topology(url)
        check_slots_stable(before, source)
        parts = []
        moments = []
        keys_before = SourceReading()
        keys_after = SourceReading()
        for number, master in enumerate(before.masters):
            count_keys = partial(read_master, node_url(url, master), f"{master.host}:{master.port}")
            keys_before.items[master_name(number)] = count_keys()
            # The time is read before the snapshot, so that the snapshot has every write up to that time.
            moments.append(datetime.now(UTC))
            parts.append(take_part(catalogue, url, master, f"{prefix}master-{number:03d}.", progress))
            keys_after.items[master_name(number)] = count_keys()

        # A slot that moved between two snapshots would have its keys in both, or in neither.
        after = read_topology(url)
        check_slots_stable(after, source)
        if (before.masters, before.epoch) != (after.masters, after.epoch):
            raise CommitConflict(
                "back up",
                f"redis/{source}",
                "the Redis cluster's masters or slots changed during the backup, so keys could be missing from it",
                "Repeat the backup.",
            )
        new_backup = Backup(
            backup_id=backup_id,
            store=StoreName.REDIS,
            source=source,
            kind=kind,
            parent_id=None,
            incarnation="cluster" if before.is_cluster else "single",
            began_at=now,
            ended_at=max(now, datetime.now(UTC)),
            begins="",
            ends="",
            objects=tuple(stored for part in parts for stored in part.objects),
            facts={**_backup_facts(before, parts, min(moments)), "database": database_number(url)},
        )
        new_backup = save_source_inventory(catalogue.vault, new_backup, keys_before, keys_after)
        catalogue.publish(new_backup)
    return new_backup


def master_name(number: int) -> str:
    """Return the label under which a Redis master's key count is recorded, from its position in the backup."""
    return f"master {number}"


def check_slots_stable(topology: ClusterTopology, source: str) -> None:
    """Refuse to back up a cluster with unassigned or migrating slots.

    Raises:
        StoreUnavailable: some slots are not served.
        CommitConflict: slots are migrating, so a key could end up in two snapshots or in none.
    """
    subject = f"redis/{source}"
    if topology.moving:
        cause = f"Redis Cluster hash slots are migrating between masters: {' '.join(topology.moving[:4])}"
        raise CommitConflict("back up", subject, cause, "Wait for the resharding to finish, then retry.")
    if topology.is_cluster and topology.slots_served != SLOTS:
        cause = (
            f"a part of the Redis cluster is unavailable: only {topology.slots_served} of {SLOTS} slots have a master"
        )
        raise StoreUnavailable("back up", subject, cause, "To see the missing slots, run `redis-cli --cluster check`.")


def master_parts(backup: Backup) -> list[MasterNodeBackup]:
    """Return the part of a Redis backup for each master node; raise PermanentError if it is not a Redis backup."""
    objects = {stored.name: stored for stored in backup.objects}

    def parse_master(part: dict[str, Any]) -> MasterNodeBackup:
        files = []
        for file, names in part.get("files", []):
            files.append((str(file), tuple(objects[name] for name in names)))
        return MasterNodeBackup(
            node_id=str(part["node_id"]),
            slots=tuple((int(begin), int(end)) for begin, end in part["slots"]),
            keys=int(part["keys"]),
            expiring=int(part["expiring"]),
            offset=int(part["offset"]),
            objects=tuple(objects[name] for name in part["objects"]),
            files=tuple(files),
        )

    try:
        return [parse_master(part) for part in cast("list[dict[str, Any]]", backup.facts["masters"])]
    except (KeyError, TypeError, ValueError) as exc:
        raise PermanentError(
            "read",
            backup.backup_id,
            f"the backup's metadata does not describe a Redis backup: {exc}",
            OTHER_BACKUP_HINT,
        ) from exc


def snapshot_time(backup: Backup) -> datetime:
    """Return the time up to which a Redis backup contains all writes, on every master."""
    return datetime.fromisoformat(str(backup.facts["moment"]))


def snapshot_at(catalogue: Catalogue, source: str, at: datetime) -> Backup:
    """Return the newest usable backup taken at or before `at`; raise NotFound if there is none."""
    candidates = [backup for backup in catalogue.backups(StoreName.REDIS, source) if snapshot_time(backup) <= at]
    if not candidates:
        cause = f"there is no usable backup from {format_time(at, TimeStyle.SECOND_UTC)} or before"
        raise NotFound("find", f"redis/{source}", cause, LIST_BACKUPS_HINT)
    return max(candidates, key=snapshot_time)


def _take_rdb(
    scratch_dir: Path | None,
    catalogue: Catalogue,
    url: SecretStr,
    master: ClusterMaster,
    prefix: str,
    progress: Progress,
) -> MasterNodeBackup:
    subject = f"{master.host}:{master.port}"
    require_scratch_space(scratch_dir, _SPARE_BYTES, "back up", subject)
    # The snapshot goes to disk first, because an upload can stall. Redis drops a reader that stalls for repl-timeout,
    # and its fork holds memory until the snapshot is read.
    with tempfile.TemporaryFile(dir=scratch_dir) as file:
        with open_snapshot(node_url(url, master), subject) as (info, stream):
            while block := stream.read(BLOCK_BYTES):
                require_scratch_space(scratch_dir, _SPARE_BYTES, "back up", subject)
                file.write(block)
                record_store_call()
        file.seek(0)
        objects = catalogue.vault.put_stream(f"{prefix}rdb.", file)
    progress(sum(stored.size_bytes for stored in objects), subject)
    return MasterNodeBackup(master.node_id, master.slots, info.keys, info.expiring, info.offset, objects)


def _take_aof(
    catalogue: Catalogue, url: SecretStr, master: ClusterMaster, prefix: str, progress: Progress
) -> MasterNodeBackup:
    subject = f"{master.host}:{master.port}"
    with open_aof_files(node_url(url, master), subject) as aof:
        vault = catalogue.vault
        manifest = vault.put(f"{prefix}aof.manifest", aof.manifest)
        files: list[tuple[str, tuple[StoredObject, ...]]] = [(aof.manifest_name, (manifest,))]
        for number, file in enumerate(aof.files):
            parts = vault.put_stream(f"{prefix}aof-{number:03d}.", FilePrefix(file, subject))
            files.append((file.name, parts))
    objects = tuple(stored for _, file_parts in files for stored in file_parts)
    progress(sum(stored.size_bytes for stored in objects), subject)
    return MasterNodeBackup(master.node_id, master.slots, aof.keys, aof.expiring, aof.offset, objects, tuple(files))


def _master_facts(part: MasterNodeBackup, config_epoch: int) -> dict[str, object]:
    files = []
    for name, file_parts in part.files:
        files.append([name, [stored.name for stored in file_parts]])
    return {
        "node_id": part.node_id,
        "config_epoch": config_epoch,
        "slots": [list(span) for span in part.slots],
        "keys": part.keys,
        "expiring": part.expiring,
        "offset": part.offset,
        "objects": [stored.name for stored in part.objects],
        "files": files,
    }


def _backup_facts(topology: ClusterTopology, parts: list[MasterNodeBackup], moment: datetime) -> Mapping[str, object]:
    masters = [_master_facts(part, master.config_epoch) for part, master in zip(parts, topology.masters, strict=True)]
    return {
        "version": topology.version,
        "is_cluster": topology.is_cluster,
        "epoch": topology.epoch,
        "moment": moment.isoformat(),
        "masters": masters,
    }
