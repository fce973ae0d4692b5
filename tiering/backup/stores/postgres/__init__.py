"""Low-level code for PostgreSQL backups: the replication protocol, backup file formats and command-line programs."""
