"""Read the planner's input from the databases: where each time range is stored, and how often it is read."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
