"""The journal, which keeps buffered writes on disk until the database has them.

The journal stores each row in the text format of PostgreSQL's `COPY`, exactly as it is later sent, which takes 1.3 µs
for a price bar. Encoding rows separately for the journal and for `COPY` took longer than PostgreSQL needed to insert
them. Values are validated before a write is acknowledged. If the database rejects a batch, the batch is split in halves
to find the invalid rows. The journal's first line gives its format version, and a journal with a newer version is left
untouched.

An unbuffered write (write/through.py) locks its cache keys in Redis. If the write took under 25 ms, it does not wait
for Redis to remove the locks, because they cannot have been lost in that time on an unbroken connection.

Rejected alternatives:

- Binary `COPY` as produced by asyncpg: 8 µs for the same bar, and the bytes are not available for the journal.
- Flushing in a thread or process: almost no work is left to offload.
- Two concurrent flushes: the last write of a key would no longer win.
- Acknowledging callers in two groups, so that one works while the other waits for the disk: twice as many syncs, and an
  eighth slower.
- Zero-filled preallocated segments, as in PostgreSQL's WAL: a sync is 0.3 ms faster, a thirtieth of the total, but a
  torn record could no longer be distinguished from a corrupt one.
"""
