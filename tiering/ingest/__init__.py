"""Load data into the hot tier in bulk.

Start with files/, which implements `tiering load`. Two modules also serve `tiering adopt`: documents.py writes the
documents that a dataset lacks, and cache_invalidation.py invalidates what clients have cached of the loaded rows.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
