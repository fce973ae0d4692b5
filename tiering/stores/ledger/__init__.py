"""All SQL on the ledger's tables in PostgreSQL, with one module for each subject. Start with `units.py`."""
