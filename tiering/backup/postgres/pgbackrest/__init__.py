"""Read the base backups and the WAL in the user's own pgBackRest repository, for `../pgbackrest_backups.py`.

pgBackRest takes, stores and restores the files. Tiering's own code still chooses the recovery target and the timeline,
and isolates the restored server. That code reads the repository through `records.py` and `archive.py`.

Tiering does not recover with pgBackRest's own `restore_command`. That command follows the highest timeline, may take
hours to find that a target cannot be reached, and replays CREATE TABLESPACE into the primary's directories.
"""
