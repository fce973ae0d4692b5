"""Pure decisions without I/O: recovery targets, retention, and validation of the heartbeat."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
