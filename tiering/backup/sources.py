"""Map the configured servers to the names under which they are backed up: `main`, `hot` or `warm`.

A source is one server or directory that is backed up. A store is its kind, such as PostgreSQL.
"""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import urlsplit

from pydantic import SecretStr

from tiering.errors import BadArgument, SettingsError
from tiering.model.backup import PLATFORM, StoreName
from tiering.settings import Settings

MAIN = "main"
POSTGRES_SCHEMES = ("postgresql://", "postgres://")
NO_URL = SecretStr("")
"""The empty placeholder URL for something that is backed up but is not a server, such as a directory."""


def sources_of(settings: Settings, store: StoreName) -> dict[str, SecretStr]:
    """Return the URLs of the configured servers of one kind, such as PostgreSQL, keyed by their name in backups.

    The name is `main`, or `hot` and `warm` if the two tiers use separate servers. The result is empty if the system is
    not configured. Files and buckets have the single name `main`, with an empty URL.
    """
    if store is StoreName.POSTGRESQL:
        from tiering.backup.stores.postgres.wal import addresses_of

        return servers_of(settings.hot_pg_url, settings.warm_pg_url, addresses_of)
    if store is StoreName.MONGODB:
        if settings.hot_mongo_url is None:  # spares the import of the driver
            return {}
        from tiering.stores.mongo.server.connection import url_addresses

        return servers_of(settings.hot_mongo_url, settings.warm_mongo_url, url_addresses)
    if store is StoreName.REDIS:
        return {MAIN: settings.redis_url} if settings.redis_url else {}
    if store is StoreName.APPLICATION_DATA and not settings.app_data_dir:
        return {}
    return {MAIN: NO_URL}


def sources_to_back_up(settings: Settings, store: StoreName) -> dict[str, SecretStr]:
    """Return the URLs of all servers of one kind that are backed up, keyed by their name in backups.

    Unlike `sources_of`, this includes the MongoDB server of TradingAgents-CN if that is a separate server.
    """
    sources = sources_of(settings, store)
    if store is StoreName.MONGODB and settings.platform_url:
        from tiering.stores.mongo.server.connection import url_addresses

        if not any(url_addresses(url) & url_addresses(settings.platform_url) for url in sources.values()):
            sources[PLATFORM] = settings.platform_url
    return sources


def servers_of(
    hot: SecretStr | None, warm: SecretStr | None, places_of: Callable[[SecretStr], frozenset[str]]
) -> dict[str, SecretStr]:
    """Return the URLs by source name: `main` if both point to one server, and otherwise `hot` and `warm`.

    Only hosts and ports are compared, not databases or users.
    """
    if hot is None:
        return {}
    if warm is None or places_of(hot) & places_of(warm):
        return {MAIN: hot}
    return {"hot": hot, "warm": warm}


def choose_source(settings: Settings, store: StoreName, source: str | None) -> tuple[str, SecretStr]:
    """Select a server by its source name, which is optional if the store has only one.

    Raises:
        SettingsError: the store is not configured.
        BadArgument: the name is unknown, or is missing although there are two servers.
    """
    sources = sources_to_back_up(settings, store) if source else sources_of(settings, store)
    if not sources:
        raise SettingsError(
            "read settings",
            f"{store} URL",
            "this setting is not set",
            "Set the server's URL. To use the embedded servers instead, run `tiering up`.",
        )
    if source is None and len(sources) == 1:
        return next(iter(sources.items()))
    if source not in sources:
        cause = "there are several configured servers" if source is None else "no server has that name"
        raise BadArgument(
            "choose", f"the {store} server", cause, f"Select a server with --source: {', '.join(sources)}."
        )
    return source, sources[source]


def database_of(url: SecretStr) -> str:
    """Return the name of the database in a connection URL."""
    return urlsplit(url.get_secret_value()).path.strip("/")
