"""Load data into the hot tier in bulk, from files or from another database.

Start with files/, which implements `tiering load`. Two modules also serve `tiering adopt`, the migration from
TradingAgents-CN. documents.py writes the documents that a collection lacks, and cache_invalidation.py removes outdated
copies of the loaded rows from the Redis cache.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
