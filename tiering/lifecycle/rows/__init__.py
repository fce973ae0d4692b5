"""Move rows in batches out of ordinary tables and hypertables, which have no partitions that could be detached.

Only the first step of a move differs from that for partitioned tables: seal.py transfers the rows to a read-only
holding table in short transactions (batches.py). return_rows.py puts rows back. See docs/reference/tables.md.
"""
