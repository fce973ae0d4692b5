"""The journal, which keeps buffered writes on disk until the database has them.

Encoding a row for the journal and again for `COPY` cost more than PostgreSQL spent on it. The journal therefore stores
the COPY text that is sent, at 1.3 µs for a bar. Values are validated before the acknowledgement, and a rejected batch
is bisected. The journal's first line has its version, and one of a newer version is left untouched.

A write-through that took under 25 ms does not wait for Redis to remove its fences, which cannot have been lost in that
time on an unbroken connection.

Rejected alternatives:

- Binary `COPY` as produced by asyncpg: 8 µs for the same bar, and the bytes are not available for the journal.
- Flushing in a thread or process: almost no work is left to offload.
- Two concurrent flushes: the last write of a key would no longer win.
- Acknowledging callers in two groups, so that one works while the other waits for the disk: twice as many syncs, and an
  eighth slower.
- Zero-filled preallocated segments, as in PostgreSQL's WAL: a sync is 0.3 ms faster, a thirtieth of the total, but a
  torn record could no longer be distinguished from a corrupt one.
"""
