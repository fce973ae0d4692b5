"""Keep the documents of another application's MongoDB byte for byte, in the ordinary table dataset `originals`.

Start with plan.py and store.py. mirror.py keeps the store up to date with a server, and restore.py rebuilds a server
from it. Nothing here knows the application. See docs/decisions/0061-originals.md.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
