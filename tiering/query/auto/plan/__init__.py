"""Translate PostgreSQL's parse tree of a SELECT to DuckDB's SQL. Start with select.py and equivalents.py."""
