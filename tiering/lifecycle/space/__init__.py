"""Disk space: what moves will cost (estimate.py), may use (budget.py) and have saved (reclaim.py).

plan/space.py has the arithmetic and the decisions, and kinds.py what differs between tables and collections.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
