"""Manage the disk space that moves between storage tiers need and free.

estimate.py predicts the space that moves need, budget.py keeps them within the limits, and reclaim.py reports and
reclaims the freed space. kinds.py has the code that differs between PostgreSQL tables and MongoDB collections. The
calculations and decisions are in plan/space.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
