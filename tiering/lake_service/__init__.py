"""The lake service: it sends the rows of lake files to postgres_fdw, so that PostgreSQL can read cold rows.

The reader's snapshot of the ledger chooses the files, and PostgreSQL evaluates every condition: hints only skip rows.
Read plan/statements.py (all that it accepts), session.py and slices.py; service.py listens, and login.py authenticates.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
