"""A server that lets PostgreSQL read the Parquet files on S3 as foreign tables, through postgres_fdw.

The manual calls it the *lake service*. A *slice* is a foreign table for one time range of a dataset. A *probe* is a
foreign table without rows, through which the service learns a query's columns and conditions. The conditions that it
understands are called *hints*.

The user's own transaction in PostgreSQL lists the files to read and sends that list to the service, so the query sees a
consistent snapshot. The service uses hints only to skip rows, and PostgreSQL still evaluates every condition.

Start with plan/statements.py (every statement that the service accepts), session.py and slices.py. service.py runs the
listener, and login.py authenticates clients.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
