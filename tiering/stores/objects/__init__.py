"""The object stores. `S3Objects` in `s3.py` builds on `client.py`, `versions.py` and `classes.py`.

`connection.py` creates the client, with `prefixes.py` and `dialects.py`. `probe.py` tests a store's capabilities.
`opening.py` opens a bucket, and `backups.py` the backup location, which may also be a directory (`directory.py`).
"""
