"""The transitions of PostgreSQL tables. Each module has one function per step of a move."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
