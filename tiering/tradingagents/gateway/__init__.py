"""A MongoDB proxy (`tiering gateway`) that keeps old documents readable after they are moved off the server.

To *trim* means to replace a group of old documents with a *stub*, a small record that describes them. Before the
gateway forwards a command, it *recalls* (reinserts) the documents of every stub that the command could touch.

Start with session.py, which serves one client. plan/commands.py works out which documents a command can touch, and
keeper.py removes and reinserts them. recall.py limits how much one command may reinsert, and totals.py answers counts
without reinserting anything.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
