"""The ledger's tables in PostgreSQL. Start with `units.py`."""
