"""Pure functions that decide which data to move, expire or restore by an undo.

They use no I/O, clock or randomness. Start reading at moves.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
