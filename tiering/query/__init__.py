"""Query the hot, warm and cold tiers with one SQL statement. This package implements `tiering query`.

auto/ chooses the engine, and postgres/ is the PostgreSQL engine. For DuckDB, start with api.py, which runs these steps:

1. sources.py finds the dataset that each table name refers to.
2. plan/syntax.py finds the filters that the databases can apply.
3. fetching.py fetches the rows from PostgreSQL (tables.py) and MongoDB (documents.py).
4. engine.py combines these rows with the Parquet files on S3 in a DuckDB view.
5. statement.py runs the SELECT in DuckDB, and export/ writes the result to a file.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
