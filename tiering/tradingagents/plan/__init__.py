"""The names and values that all parts of the package share. Every command imports them, so they import no driver."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
