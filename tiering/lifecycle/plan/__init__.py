"""Pure functions that decide what to move, expire or undo. They use no I/O, clock or randomness. Start with
moves.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
