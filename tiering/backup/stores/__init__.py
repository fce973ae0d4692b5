"""The adapters through which backups use database drivers, programs and the file system."""
