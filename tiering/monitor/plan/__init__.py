"""The monitor's logic that needs no I/O: defining, evaluating and formatting metrics and alerts."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
