"""Read the base backups and the WAL in the owner's pgBackRest repository, for `../pgbackrest_backups.py`.

pgBackRest takes, stores and restores the files. Recovery targets, timelines and isolation are those of the built-in
method, which reads the repository through `records.py` and `archive.py`.

Recovery with pgBackRest's own `restore_command` was rejected. It follows the highest timeline, learns only after hours
that a target cannot be reached, and replays CREATE TABLESPACE into the primary's directories.
"""
