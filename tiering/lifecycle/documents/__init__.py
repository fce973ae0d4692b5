"""Move MongoDB documents between storage tiers, with one module per kind of move. Start reading at collections.py."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
