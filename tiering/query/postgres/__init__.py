"""Let PostgreSQL itself run a statement on the rows of all tiers. Start with `api.py`."""
