"""Access to PostgreSQL: connections, partitions, binary COPY and table checksums. Start with `connection.py`."""
