"""PostgreSQL: connections, partitions, binary COPY and fingerprints. Start with `connection.py`."""
