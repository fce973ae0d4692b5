"""Query the hot, warm and cold tiers with one SQL statement: `tiering query`.

Start with api.py. sources.py resolves the table names, plan/syntax.py finds the filters to push down, and
plan/dialect.py what to warn of. fetching.py has tables.py and documents.py fetch the rows, and
engine.py combines them in DuckDB. statement.py runs the SELECT with PostgreSQL's meaning of the types, and export/
writes the result to a file. kinds.py has what differs between tables and documents.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
