"""The Alembic environment script for migrating Tiering's metadata tables.

The migrations run in the transaction that the function `upgrade` has opened.
"""

from alembic import context

# Prefect and the application may have their own `alembic_version` in this database.
context.configure(
    connection=context.config.attributes["connection"], version_table="schema_version", version_table_schema="tiering"
)
context.run_migrations()
