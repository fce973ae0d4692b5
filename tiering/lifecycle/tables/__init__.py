"""The moves of PostgreSQL rows between tiers. Each kind of move is a class with one method per step."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
