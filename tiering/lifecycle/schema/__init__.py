"""Check and create a dataset's tables and views, and keep them up to date with the application's migrations."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
