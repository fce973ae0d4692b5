"""Parse the column names, numbers, dates, time zones and units in the files that `tiering load` imports. No I/O."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
