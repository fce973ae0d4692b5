"""The decisions of the lifecycle as pure functions, without I/O, clock or randomness. Start with moves.py."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
