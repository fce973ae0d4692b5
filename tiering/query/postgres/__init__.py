"""Run a query over all tiers in PostgreSQL instead of DuckDB (`--engine postgres`). Start with `api.py`."""
