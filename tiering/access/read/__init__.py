"""The access client's read paths, by cache key and by time range, across all tiers.

Values from the cold tier (Parquet files on S3) must be returned and filtered exactly as the hot database would do it.
The client fetches cold values in a thread with Tiering's DuckDB query engine, which is loaded only when it is first
needed. PostgreSQL then casts, filters and ranks the values that the files store as text. MongoDB filters cold documents
with `$documents`.

A cold read therefore needs the hot database server. If a filter uses a document field that the dataset does not
declare, the whole time range is sent to MongoDB, so declare the fields that you filter by.

Rejected alternatives:

- Parsers and a MongoDB matcher in Python: a second implementation that differs from the server in rare cases, without
  an error.
- Refreshing the view from the client: a read would take exclusive locks, and could recreate a view that an operator has
  just dropped in order to change a type.
- NULL for a value that Arrow cannot hold: a different answer, without an error.
- Moving the query engine into `stores/`: the engine decides which copy is authoritative, and stores do not make such
  decisions.
- A separate query service: one more component to operate, for a path that takes seconds anyway.
"""
