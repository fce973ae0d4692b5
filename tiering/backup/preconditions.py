"""Dry-run the first steps of a backup, so that `tiering doctor` can tell whether a backup would start.

The check stores nothing, and does not take the lock that a real backup holds.
"""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime
from typing import override

from pydantic import SecretStr

from tiering.backup.api import backups_to_take
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.standalone import lacks_oplog
from tiering.backup.mongo.take import AWAITS_RESTORE, ensure_incarnation, is_awaiting_restore
from tiering.backup.postgres.logical.take import database_urls, find_dump_tools, tiered_datasets
from tiering.backup.postgres.wal.admit import admit_server
from tiering.backup.primary import empty_server_error
from tiering.backup.redis.take import check_slots_stable
from tiering.backup.stores.mongo.oplog import OplogCursor
from tiering.backup.stores.postgres.dump_programs import try_dump
from tiering.backup.stores.postgres.dump_snapshot import describe_database
from tiering.backup.stores.postgres.external_configuration import read_external_configuration
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import WalStream
from tiering.backup.vault.encrypted import Vault
from tiering.errors import AlreadyExists
from tiering.model.backup import StoredObject, StoreName
from tiering.settings import Settings
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.inventory import read_inventory
from tiering.stores.postgres.connection import Postgres
from tiering.stores.redis.slots import read_topology
from tiering.stores.redis.snapshot import require_replication
from tiering.stores.redis.topology import node_url


class _DryRunVault(Vault):
    """A backup repository that discards writes, but still raises AlreadyExists for an existing name."""

    def __init__(self, vault: Vault) -> None:
        super().__init__(vault._objects, vault._keys)

    @override
    def put(self, name: str, data: bytes) -> StoredObject:
        if any(stat.key == name for stat in self.list_objects(name)):
            raise AlreadyExists("store", name, "an object with this name already exists in the backup repository")
        return StoredObject(name, len(data), 0, "")


def require_preconditions(settings: Settings, vault: Vault, store: StoreName, source: str, url: SecretStr) -> None:
    """Check that a full backup of PostgreSQL, MongoDB or Redis could start; otherwise raise the backup's error."""
    catalogue = Catalogue(_DryRunVault(vault))
    if store is StoreName.POSTGRESQL:
        _try_postgres(settings, catalogue, source, url)
    elif store is StoreName.MONGODB:
        _try_mongo(catalogue, source, url)
    else:
        _try_redis(source, url)


def _try_postgres(settings: Settings, catalogue: Catalogue, source: str, url: SecretStr) -> None:
    backups = backups_to_take(settings, catalogue, StoreName.POSTGRESQL, source)
    if backups.is_logical:
        tables = [dataset.hot_table for dataset in tiered_datasets(settings)]
        for database_url in database_urls(settings, source):
            database = Postgres(database_url, backups.subject)
            with closing(database), database.snapshot("back up", backups.subject) as snapshot:
                dumped = describe_database(snapshot, tables)
                try_dump(find_dump_tools(dumped.major_version), database_url, snapshot, dumped)
        return
    if not backups.is_pgbackrest:  # whose stanza has a check of its own
        WalServer(url).facts()
        with closing(WalStream(url, "tiering doctor")) as stream:
            admit_server(catalogue, url, source, stream)
    read_external_configuration(url)


def _try_mongo(catalogue: Catalogue, source: str, url: SecretStr) -> None:
    with MongoServer(url, source) as server:
        if not lacks_oplog(server):
            if is_awaiting_restore(catalogue, server, source):
                raise empty_server_error(StoreName.MONGODB, source)
            incarnation = server.incarnation()
            if incarnation and incarnation.name != AWAITS_RESTORE:  # otherwise this would record one
                ensure_incarnation(catalogue, server, source, datetime.now(UTC))
            with OplogCursor(server, server.oldest_transaction() or server.committed_position()) as cursor:
                cursor.read_entries(0)
        read_inventory(server)


def _try_redis(source: str, url: SecretStr) -> None:
    topology = read_topology(url)
    check_slots_stable(topology, source)
    for master in topology.masters:
        require_replication(node_url(url, master), f"{StoreName.REDIS}/{source}")
