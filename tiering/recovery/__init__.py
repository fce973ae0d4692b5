"""Disaster recovery: real recoveries, recovery tests (drills) with signed reports, and heartbeat records.

Read `api.py` first, then `drill.py` or `recover.py`. `rebuild/` restores a whole installation on a new machine.
`reconcile/` corrects Tiering's metadata after databases or buckets were restored. Taking backups, and restoring a
single server, are in `backup/`.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
