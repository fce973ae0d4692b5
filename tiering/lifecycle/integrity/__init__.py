"""Integrity checks that detect restored databases, changes to the audit trail, and damaged files.

This package also stores the results of data quality checks.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
