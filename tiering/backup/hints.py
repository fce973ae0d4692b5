"""Shared texts that backup error messages use to tell the user what to do next."""

LIST_BACKUPS_HINT = "To list the backups, run `tiering backups`."
OTHER_BACKUP_HINT = f"Choose another backup. {LIST_BACKUPS_HINT}"
DAMAGED_BACKUP_HINT = f"This backup is probably damaged. {OTHER_BACKUP_HINT}"
DAMAGED_OPLOG_HINT = (
    "The backup or the archived oplog is damaged. Restore to an earlier time, or choose another backup."
)
