"""The access client's asynchronous adapters for PostgreSQL, MongoDB and Redis.

The client is asynchronous, so it uses asyncpg and PyMongo's asynchronous client, at the price of a second PostgreSQL
driver. For Redis, Tiering has its own pipelining client, because the cache must know which server process answered.
With that client, a cache hit takes about 45 µs, compared with 110 µs for a bare `GET` and decode. Cached values are
encoded as msgpack, with extension types that keep decimals and times exact.

Rejected alternatives:

- psycopg2 in threads: one thread per waiting reader. It was not measured with 64 concurrent readers.
- JSON: decimals become strings or floats.
- Arrow IPC: it is designed for columns, not single rows.
- pickle: data from a store is never unpickled.
"""
