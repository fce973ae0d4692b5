"""The client's pure decisions: keys, TTLs, freshness and warming."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
