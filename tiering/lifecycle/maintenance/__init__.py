"""Work on cold units outside the scheduled moves: compaction, rehydration and backfill."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
