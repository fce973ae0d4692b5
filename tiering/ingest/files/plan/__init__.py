"""Pure parsing of the values in tabular files: columns, numbers, dates, zones and units."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
