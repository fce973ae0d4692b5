"""The S3 object store. `S3Objects` in `s3.py` builds on `client.py`, `versions.py` and `classes.py`."""
