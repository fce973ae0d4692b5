"""Implement `tiering seed`, which fills the built-in trading datasets with reproducible sample data.

Start reading with api.py.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
