"""Maintenance of moved data outside the schedule: compaction, temporary copies, backfill, conversion and discarding."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
