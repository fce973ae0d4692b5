"""Integrity checks: detecting restores, changes to the audit trail and damaged files, and storing data quality
results.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
