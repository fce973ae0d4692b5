"""Encrypted backups, continuous WAL and oplog archiving, verification, restore and retention.

Start with `interface.py`, which each backed-up system (a store, such as PostgreSQL) implements in `<store>/backups.py`.
Commands and tasks call `api.py`. `catalogue.py` describes the layout of the bucket, and `vault/` implements the
encrypted object format.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
