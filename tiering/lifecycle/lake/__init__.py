"""A unit's Parquet object (lake_file.py), its storage class, and its restore from deep archive."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
