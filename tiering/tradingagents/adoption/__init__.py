"""Migrate the MongoDB database of TradingAgents-CN ("the platform") into the datasets: `tiering adopt`.

Start with api.py. kept_originals.py saves the originals, and sync.py converts them. plan/routes.py maps each collection
to its dataset, and exports.py loads the platform's JSON exports.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
