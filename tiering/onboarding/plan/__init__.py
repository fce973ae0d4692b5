"""The logic of `tiering init` that needs no database: choosing tables to tier, and drafting the policy file."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
