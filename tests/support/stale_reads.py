"""Read rows that every command refuses to read, to check what a command that stopped halfway has left behind."""

from dataclasses import replace

from tiering.context import open_current_stores
from tiering.query.api import query


def query_as_stored(stores, statement):
    """Return the rows as tuples."""
    tolerant_stores = replace(stores, tolerates=lambda dataset, staleness: True)
    return [tuple(row.values()) for row in query(tolerant_stores, statement).to_pylist()]


def query_site_as_stored(site, statement):
    with site.entered(), open_current_stores() as stores:
        return query_as_stored(stores, statement)
