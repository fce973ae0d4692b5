"""Create the clients for the hot and the warm tier's MongoDB databases from the settings.

Importing this module does not import the MongoDB driver.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from pydantic import SecretStr

from tiering.settings import Settings

if TYPE_CHECKING:
    from tiering.stores.mongo.documents import MongoDatabase


def open_documents(settings: Settings, exit_stack: ExitStack) -> tuple[MongoDatabase, MongoDatabase]:
    """Return the hot and the warm database, which are closed with `exit_stack`."""
    from tiering.stores.mongo.documents import MongoDatabase

    url = settings.hot_mongo_url or SecretStr("")
    databases = MongoDatabase(url, "hot MongoDB"), MongoDatabase(settings.warm_mongo_url or url, "warm MongoDB")
    for documents in databases:
        exit_stack.callback(documents.close)
    return databases
