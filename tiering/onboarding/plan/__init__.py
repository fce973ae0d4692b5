"""Pure decisions of `tiering init`: which tables to propose, and the draft policy."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
