"""The decision logic of backups, without any I/O: recovery targets, retention, and heartbeat validation."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
