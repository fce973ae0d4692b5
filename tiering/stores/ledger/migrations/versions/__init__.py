"""The Alembic migrations of Tiering's metadata tables, with one module per schema version."""
