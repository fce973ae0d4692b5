"""Access to S3-compatible object storage, and to Azure Blob Storage and directories through the same interface.

The main class is `S3Objects` in `s3.py`, which builds on `client.py`, `versions.py` and `classes.py`. `connection.py`
creates the botocore client, using `prefixes.py` and `dialects.py`. `probe.py` tests which features a server supports.
`opening.py` opens a bucket. `backups.py` opens the backup location, which may be a directory (`directory.py`).
`azure.py` and `lake_directory.py` implement a bucket without versions and locks, on the base class in `plain.py`.
"""
