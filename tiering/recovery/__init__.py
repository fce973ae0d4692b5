"""Disaster recovery: drills with signed evidence, real recoveries, and the heartbeats that both rely on.

Read `api.py` first, then `drill.py` or `recover.py`. `rebuild/` restores a whole installation, and `reconcile/` brings
restored stores together. Backups and the restore of a single store are in `backup/`.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
