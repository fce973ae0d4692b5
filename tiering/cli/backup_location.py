"""Commands for the backup location: `backups init` and `backups copy`, and the warning that `up` prints about it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import Json
from tiering.model.text import format_bytes


def init(as_json: Json = False) -> None:
    """Prepare a new backup location.

    Marks the directory TIERING_BACKUP_DIR, or creates the bucket. No other command writes to a directory without the
    mark, so backups never fill the mount point of an unmounted disk. Existing backups are kept.

    Examples:
        tiering backups init
    """
    from tiering.backup.location import initialize_location
    from tiering.onboarding.buckets import probe_store
    from tiering.settings import load_recovery_settings
    from tiering.stores.objects.backups import open_backup_location
    from tiering.stores.owner.plan import VAULT
    from tiering.stores.ports import Bucket

    objects = open_backup_location(load_recovery_settings())
    initialize_location(objects)
    if isinstance(objects, Bucket):
        with suppress(errors.AccessDenied):  # the credentials may be unable to delete
            probe_store(VAULT, objects)
    document = {"location": objects.location("")}
    output.emit(document, as_json, output.record_table("ready for backups", document))


def copy(
    to: Annotated[Path, typer.Argument(metavar="FILE", help="A file with the new location's TIERING_BACKUP_* lines.")],
    as_json: Json = False,
) -> None:
    """Copy all backups and archives to another location.

    Prepares the new location and copies what it lacks, still encrypted; nothing is deleted. To move the backups, write
    TIERING_BACKUP_DIR, or TIERING_BACKUP_S3_URL and its keys, to a file, and copy. Then stop the archivers
    (`tiering down`, then `tiering stack up`), copy again, put those lines into `.env`, and run `tiering up`.

    Examples:
        tiering backups copy location.env
    """
    from tiering.backup import location
    from tiering.settings import load_backup_location, load_recovery_settings
    from tiering.stores.objects.backups import open_backup_location

    settings = load_recovery_settings()
    source = open_backup_location(settings)
    target = open_backup_location(load_backup_location(to, settings))
    with output.progress("copying objects") as advance:
        result = location.copy_backups(source, target, settings.scratch_dir, advance)
    locations = {"from": source.location(""), "to": target.location("")}
    counts = {"objects": result.objects, "size": format_bytes(result.size_bytes), "already there": result.present}
    output.emit(locations | output.plain(result), as_json, output.record_table("copied", locations | counts))


def warn_about_location(env: Path, stack_dir: Path) -> None:
    """Print a warning if the backups share the data's disk, or if their directory is not available."""
    from tiering.backup.location import SHARED_DISK_HINT, shared_disk_warning
    from tiering.policy.backups import parse_strategy
    from tiering.settings import configured_policies, load_recovery_settings, read_policies
    from tiering.stores.objects.backups import open_backup_location

    try:
        if not parse_strategy(read_policies(file := configured_policies(env)), str(file)).stores:
            output.note(f"Nothing is backed up, because {file} has no `backup_strategy`.")
            return
        settings = load_recovery_settings(env)
        if settings.backup_dir:
            open_backup_location(settings).require_bucket()
        if warning := shared_disk_warning(settings, stack_dir):
            output.note(f"Warning: {warning}. {SHARED_DISK_HINT}")
    except errors.TieringError as exc:
        output.note(f"Warning: no backup can be stored: {exc}")
