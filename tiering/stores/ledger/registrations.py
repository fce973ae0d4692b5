"""Record the external catalogs in which Tiering's Iceberg tables are registered, in `tiering.lake_registration`."""

from __future__ import annotations

from tiering.stores.postgres.connection import Postgres, execute, fetch


def add_registration(warm: Postgres, catalog: str, namespace: str) -> None:
    """Record that the Iceberg tables are registered in this namespace of an external catalog, unless already
    recorded.
    """
    statement = "INSERT INTO tiering.lake_registration (catalog, namespace) VALUES (%s, %s) ON CONFLICT DO NOTHING"
    with warm.transaction("record catalog", catalog) as connection:
        execute(connection, statement, (catalog, namespace))


def remove_registration(warm: Postgres, catalog: str, namespace: str) -> None:
    """Delete the record that the Iceberg tables are registered in this namespace of an external catalog, if any."""
    statement = "DELETE FROM tiering.lake_registration WHERE catalog = %s AND namespace = %s"
    with warm.transaction("forget catalog", catalog) as connection:
        execute(connection, statement, (catalog, namespace))


def list_registrations(warm: Postgres) -> list[tuple[str, str]]:
    """List (catalog, namespace) for each external catalog in which the Iceberg tables are registered."""
    with warm.transaction("list", "external catalogs", read_only=True) as connection:
        return fetch(connection, "SELECT catalog, namespace FROM tiering.lake_registration ORDER BY 1, 2")
