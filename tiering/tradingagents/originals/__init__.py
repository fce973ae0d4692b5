"""Save byte-exact copies of another application's MongoDB documents in the tiered table `originals`.

Start with plan.py and store.py. mirror.py keeps the copies up to date with a server, and restore.py rebuilds a server
from them. Nothing here is specific to one application. See docs/decisions/0061-originals.md.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
