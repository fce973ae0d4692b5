"""Prepare the bucket or directory that holds the backups, and copy backups to another location.

This module also detects whether the backups are on the same disk as the data that they protect.
"""

from __future__ import annotations

import hashlib
import logging
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import IO, cast
from urllib.parse import urlsplit

from tiering.config.proxies import is_loopback
from tiering.errors import AlreadyExists, BadArgument, NotFound, SettingsError, TieringError
from tiering.model.buckets import is_directory, parse_lake
from tiering.policy.backups import parse_strategy
from tiering.settings import RecoverySettings, Settings, configured_policies, load_recovery_settings, read_policies
from tiering.stores.epochs import LEASES
from tiering.stores.objects.backups import BackupObjects, is_same_location, open_backup_location
from tiering.stores.objects.directory import BackupDirectory
from tiering.stores.objects.inventory import LANES
from tiering.stores.ports import ObjectStat

log = logging.getLogger(__name__)

SHARED_DISK_HINT = (
    "Put the backups in a directory on another disk (TIERING_BACKUP_DIR) or at another S3 endpoint "
    "(TIERING_BACKUP_S3_URL). For the steps, run `tiering backups copy --help`."
)
"""The advice that is shown when the backups are stored on the same disk as the data."""

_EXAMPLE_S3_HOST = "s3.tiering-stores"
"""The S3 server in infra/kubernetes/stores, which has one volume for all of its buckets."""

_NOT_COPIED = (LEASES, ".tiering-mirror/")
_MEMORY_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class VaultCopyResult:
    """Counts from copying backups to another location: objects and bytes written, and objects already `present`."""

    objects: int
    size_bytes: int
    present: int


def initialize_location(objects: BackupObjects) -> None:
    """Mark a directory as a backup location, or create the bucket. Idempotent; existing backups are kept."""
    if isinstance(objects, BackupDirectory):
        objects.initialize()
        return
    try:
        objects.require_bucket()
    except NotFound:
        # Versioning keeps a backup that another client overwrites, but ends create-only writes at OSS and COS.
        objects.ensure_bucket(versioned=not objects.endpoint.has_own_header)


def create_bucket(settings: Settings) -> None:
    """Create the backup bucket if it is missing, and only log a failure.

    A backup directory is never created here, because a missing one may be an unmounted disk.
    """
    if not settings.backup_dir:
        try:
            initialize_location(open_backup_location(settings))
        except SettingsError as exc:
            log.warning("%s", exc)
        except TieringError as exc:
            log.warning("bucket %s was not checked or created: %s", settings.backup_bucket, exc)


def shared_disk_warning(settings: Settings | RecoverySettings, stack_dir: Path) -> str:
    """Return a warning if the backups are known to be on the disk of the data, or else an empty string."""
    objects = open_backup_location(settings)
    location = ""
    if isinstance(objects, BackupDirectory):
        with suppress(OSError):  # no embedded stack, or no such directory
            if objects.root.stat().st_dev == stack_dir.stat().st_dev and _has_data(stack_dir):
                location = str(objects.root)
        lake = parse_lake(settings.lake) if settings.lake else ""
        with suppress(OSError):
            if is_directory(lake) and objects.root.stat().st_dev == Path(lake).stat().st_dev:
                location = str(objects.root)
    elif objects.endpoint_url == settings.s3_url and _is_local_url(settings.s3_url):
        location = "this machine's object store"
    elif _is_example_s3_url(objects.endpoint_url) and _is_example_s3_url(settings.s3_url):
        location = "the example object store in Kubernetes"
    if not location:
        return ""
    return f"backups are in {location}, on the same disk as the data, so a lost disk loses both"


def _has_data(stack_dir: Path) -> bool:
    """Return False if the embedded servers' directory has only Prefect's files, because the user provides the rest."""
    from tiering.embedded import find_given_services

    is_given = {"postgres", "s3"} <= find_given_services(stack_dir, stack_dir.parent / ".env")
    return not is_given or any(stack_dir.glob("mongo/*"))


def warn_about_backup_location(env: Path, stack_dir: Path, warn: Callable[[str], None]) -> None:
    """Warn if the backups share the data's disk, or if their directory is not available."""
    try:
        file = configured_policies(env)
        if not parse_strategy(read_policies(file), str(file)).stores:
            warn(f"Nothing is backed up, because {file} has no `backup_strategy`.")
            return
        settings = load_recovery_settings(env)
        if settings.backup_dir:
            open_backup_location(settings).require_bucket()
        if warning := shared_disk_warning(settings, stack_dir):
            warn(f"Warning: {warning}. {SHARED_DISK_HINT}")
    except TieringError as exc:
        warn(f"Warning: no backup can be stored: {exc}")


def _is_local_url(url: str) -> bool:
    return is_loopback(urlsplit(url).hostname or "")


def _is_example_s3_url(url: str) -> bool:
    return (urlsplit(url).hostname or "").partition(".svc")[0] == _EXAMPLE_S3_HOST


def copy_backups(
    source: BackupObjects, target: BackupObjects, scratch_dir: Path | None, progress: Callable[[int], None]
) -> VaultCopyResult:
    """Copy all backup objects that `target` lacks from `source`. Safe to repeat; nothing is deleted or decrypted.

    Raises:
        BadArgument: both are the same location, or one directory contains the other.
        CorruptCopy: an object in a bucket differs from the hash that it was stored with.
    """
    if is_same_location(source, target):
        raise BadArgument(
            "copy backups to",
            target.location(""),
            "the destination overlaps the current backup location",
            "Choose a destination outside the current backup location.",
        )
    stats = [stat for stat in source.list() if not stat.key.startswith(_NOT_COPIED)]
    initialize_location(target)
    existing_keys = {stat.key for stat in target.list()}
    missing = [stat for stat in stats if stat.key not in existing_keys]

    sizes = []
    with ThreadPoolExecutor(LANES, "copy") as pool:
        for batch in _ordered_batches(missing):
            for size in pool.map(partial(_copy_object, source, target, scratch_dir), batch):
                if size is not None:
                    sizes.append(size)
                progress(1)
    return VaultCopyResult(len(sizes), sum(sizes), len(stats) - len(missing))


def _ordered_batches(stats: Sequence[ObjectStat]) -> Iterator[list[ObjectStat]]:
    """Group backup objects into batches, so that each server's archive is copied in the order in which it was written.

    The order matters because the destination gives each copy a new modification time, and a restore uses those times to
    decide which of a server's histories is the newest. The first three parts of a key name the kind of object, the
    store and the server.
    """
    ordered = sorted(stats, key=lambda stat: (stat.key.split("/")[:-1][:3], stat.modified_at))
    return (list(batch) for _, batch in groupby(ordered, key=lambda stat: stat.key.split("/")[:-1][:5]))


def _copy_object(
    source: BackupObjects, target: BackupObjects, scratch_dir: Path | None, stat: ObjectStat
) -> int | None:
    """Copy one backup object to another location, and return its size.

    Return None if the object has been deleted from the source, or already exists in the target.
    """
    with tempfile.SpooledTemporaryFile(_MEMORY_BYTES, dir=str(scratch_dir) if scratch_dir else None) as spool:
        file = cast(IO[bytes], spool)
        try:
            source.fetch(stat.key, file)
        except NotFound:
            return None
        size = file.tell()
        file.seek(0)
        try:
            target.put_new(stat.key, file, size, hashlib.file_digest(spool, "sha256").hexdigest())
        except AlreadyExists:
            return None
    if isinstance(target, BackupDirectory):
        target.set_modified_at(stat.key, stat.modified_at)
    return size
