"""The commands `tiering backups init` and `copy`, which prepare and copy the bucket or directory for backups."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json
from tiering.model.text import format_bytes


def init(as_json: Json = False) -> None:
    """Prepare a new directory or bucket for backups.

    The command creates the backup bucket, or writes a marker file to the directory TIERING_BACKUP_DIR. Other commands
    refuse to write backups to a directory that this command has not prepared, so backups cannot fill the mount point of
    an unmounted disk. Existing backups are kept. If `.env` has no backup key yet, the command generates one.

    Examples:
        tiering backups init
    """
    from tiering.onboarding import NEW_KEY_NOTE, create_missing_backup_key, prepare_backup_location

    if create_missing_backup_key():
        output.note(NEW_KEY_NOTE)
    document = {"location": prepare_backup_location()}
    output.emit(document, as_json, output.record_table("ready for backups", document))


def copy(
    to: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="A file in .env format that contains the TIERING_BACKUP_* settings of the new location.",
        ),
    ],
    as_json: Json = False,
) -> None:
    """Copy all backups and archives to another location.

    The command prepares the new location and copies the files that are missing there. The files stay encrypted, and
    nothing is deleted.

    To move your backups, first write the new TIERING_BACKUP_DIR (or TIERING_BACKUP_S3_URL and its keys) to a file, and
    run this command with that file. To copy the last changes after a first copy, stop WAL and oplog archiving with
    `tiering down` and `tiering stack up`, and run this command again. To switch to the new backup location after the
    last copy, put its settings into `.env` and run `tiering up`.

    Examples:
        tiering backups copy location.env
    """
    from tiering.backup import copy_backups
    from tiering.settings import load_backup_location, load_recovery_settings
    from tiering.stores.objects.backups import open_backup_location

    settings = load_recovery_settings()
    source = open_backup_location(settings)
    target = open_backup_location(load_backup_location(to, settings))
    with output.progress("copying objects") as advance:
        result = copy_backups(source, target, settings.scratch_dir, advance)
    locations = {"from": source.location(""), "to": target.location("")}
    counts = {"objects": result.objects, "size": format_bytes(result.size_bytes), "already there": result.present}
    output.emit(locations | output.plain(result), as_json, output.record_table("copied", locations | counts))
