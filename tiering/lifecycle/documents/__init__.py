"""The transitions of MongoDB collections, one module each. Start with collections.py, which explains the protocol."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
