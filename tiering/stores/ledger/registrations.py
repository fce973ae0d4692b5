"""The external catalogs in which the lake is registered: tiering.lake_registration."""

from __future__ import annotations

from tiering.stores.postgres.connection import Postgres, execute, fetch


def add_registration(warm: Postgres, catalog: str, namespace: str) -> None:
    """Record a catalog's namespace. Idempotent."""
    statement = "INSERT INTO tiering.lake_registration (catalog, namespace) VALUES (%s, %s) ON CONFLICT DO NOTHING"
    with warm.transaction("record catalog", catalog) as connection:
        execute(connection, statement, (catalog, namespace))


def remove_registration(warm: Postgres, catalog: str, namespace: str) -> None:
    """Forget a catalog's namespace. Idempotent."""
    statement = "DELETE FROM tiering.lake_registration WHERE catalog = %s AND namespace = %s"
    with warm.transaction("forget catalog", catalog) as connection:
        execute(connection, statement, (catalog, namespace))


def list_registrations(warm: Postgres) -> list[tuple[str, str]]:
    """List each recorded catalog with its namespace."""
    with warm.transaction("list", "external catalogs", read_only=True) as connection:
        return fetch(connection, "SELECT catalog, namespace FROM tiering.lake_registration ORDER BY 1, 2")
