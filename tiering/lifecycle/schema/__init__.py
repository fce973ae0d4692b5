"""A dataset's tables and views: their requirements, and following the owner's migrations (columns.py)."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
