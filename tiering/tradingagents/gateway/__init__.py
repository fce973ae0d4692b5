"""A MongoDB proxy (`tiering gateway`) that keeps old documents readable after they are moved off the server.

The gateway deletes old documents from MongoDB once Tiering has saved copies of them. This is called *trimming*. Each
group of trimmed documents is described by a small record, called a *stub*. Before the gateway forwards a client's
command, it reinserts (*recalls*) every group of documents that the command could touch.

Start with session.py, which serves one client. plan/commands.py works out which documents a command can touch, and
keeper.py deletes and reinserts documents. recall.py limits how much one command may reinsert, and totals.py answers
counts without reinserting anything.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
