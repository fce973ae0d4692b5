"""List the extensions that a PostgreSQL server uses or offers, to foresee whether its backups can be tested."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing, suppress

from pydantic import SecretStr

from tiering.backup.stores.postgres.dump_snapshot import EXTENSIONS
from tiering.backup.stores.postgres.source_reading import list_databases
from tiering.backup.stores.postgres.wal import WalServer
from tiering.errors import TieringError
from tiering.stores.postgres.connection import Postgres, fetch

_WITH_LIBRARY = """
    SELECT DISTINCT extname FROM pg_extension e
    JOIN pg_depend d ON (d.refclassid, d.refobjid, d.deptype) = (e.tableoid, e.oid, 'e')
    JOIN pg_proc p ON (d.classid, d.objid) = (p.tableoid, p.oid) WHERE p.probin IS NOT NULL"""


def read_dumped_extensions(urls: Collection[SecretStr]) -> dict[str, bool]:
    """Return the extensions of these databases, each with whether any other object depends on it."""
    extensions: dict[str, bool] = {}
    for url in urls:
        with closing(Postgres(url, "PostgreSQL")) as database, database.snapshot("inspect", "extensions") as connection:
            for name, _, _, is_used, _ in fetch(connection, EXTENSIONS):
                extensions[name] = extensions.get(name) or is_used
    return extensions


def read_cluster_extensions(url: SecretStr) -> dict[str, bool]:
    """Return the same for all databases of a server, without those that are pure SQL and so are in a base backup."""
    server = WalServer(url)
    with server.open_connection("inspect") as connection:
        databases = list_databases(connection)
    extensions: dict[str, bool] = {}
    for database in databases:
        # The test restore reports what it cannot read in a database to which Tiering's role may not connect.
        with suppress(TieringError), server.open_database(database) as connection:
            with_library = {name for (name,) in fetch(connection, _WITH_LIBRARY)}
            for name, _, _, is_used, _ in fetch(connection, EXTENSIONS):
                if name in with_library:
                    extensions[name] = extensions.get(name) or is_used
    return extensions


def list_unavailable(url: SecretStr, extensions: Collection[str]) -> list[str]:
    """Return those of the extensions that a running server does not offer."""
    with closing(Postgres(url, "PostgreSQL")) as database, database.snapshot("inspect", "extensions") as connection:
        available = {name for (name,) in fetch(connection, "SELECT name FROM pg_available_extensions")}
    return sorted(set(extensions) - available)
