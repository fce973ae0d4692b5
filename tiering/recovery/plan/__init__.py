"""The logic of recovery tests and recoveries that needs no I/O: what to restore, and how to format reports."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
