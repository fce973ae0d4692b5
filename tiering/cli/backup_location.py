"""Commands for the backup location: `backups init` and `backups copy`, and the warning that `up` prints about it."""

from __future__ import annotations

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
    from tiering.backup.location import initialize
    from tiering.settings import load_recovery_settings
    from tiering.stores.objects.backups import backup_objects

    objects = backup_objects(load_recovery_settings())
    initialize(objects)
    document = {"location": objects.location("")}
    output.emit(document, as_json, output.record("ready for backups", document))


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
    from tiering.stores.objects.backups import backup_objects

    settings = load_recovery_settings()
    source, target = backup_objects(settings), backup_objects(load_backup_location(to, settings))
    with output.progress("copying objects") as advance:
        copied = location.copy(source, target, settings.scratch_dir, advance)
    places = {"from": source.location(""), "to": target.location("")}
    shown = {"objects": copied.objects, "size": format_bytes(copied.size_bytes), "already there": copied.present}
    output.emit(places | output.plain(copied), as_json, output.record("copied", places | shown))


def warn_about_location(env: Path, stack_dir: Path) -> None:
    """Print a warning if the backups share the data's disk, or if their directory is not available."""
    from tiering.backup.location import MOVE_THEM, shared_disk
    from tiering.policy.backups import parse_strategy
    from tiering.settings import configured_policies, load_recovery_settings, read_policies
    from tiering.stores.objects.backups import backup_objects

    try:
        if not parse_strategy(read_policies(file := configured_policies(env)), str(file)).stores:
            output.note(f"Nothing is backed up, because {file} has no `backup_strategy`.")
            return
        settings = load_recovery_settings(env)
        if settings.backup_dir:
            backup_objects(settings).require_bucket()
        if warning := shared_disk(settings, stack_dir):
            output.note(f"Warning: {warning}. {MOVE_THEM}")
    except errors.TieringError as exc:
        output.note(f"Warning: no backup can be stored: {exc}")
