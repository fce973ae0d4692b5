"""Migrate the MongoDB data of the application TradingAgents-CN into Tiering's datasets (`tiering adopt`).

Start with api.py. kept_originals.py saves unchanged copies of the documents, and sync.py converts them. plan/routes.py
maps each collection to its dataset, and exports.py loads the application's JSON exports.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
