"""Empty a test's MongoDB server."""

from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.dump import drop_database


def drop_user_databases(server: MongoServer) -> None:
    """Drop every user database."""
    for name in server.databases():
        drop_database(server, name)
