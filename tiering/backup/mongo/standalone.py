"""Back up a MongoDB server that has no usable oplog, without writing to it or blocking its writers.

Such a dump is not a consistent snapshot: see `CONSISTENCY`. It uses the same object layout as other MongoDB backups,
but its start and end positions are only clock times.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id
from tiering.backup.interface import side_copy_error
from tiering.backup.mongo.take import (
    ROUNDS_MAX,
    DumpedCollection,
    collection_facts,
    dump_collection,
    inventory_facts,
    read_after_dump,
    restoring_error,
    unpublished_error,
)
from tiering.backup.plan.clusters import STANDALONE
from tiering.backup.source_inventory import save_source_inventory
from tiering.backup.stores.mongo import layout
from tiering.backup.stores.mongo.source_reading import read_collections
from tiering.errors import AccessDenied, CommitConflict
from tiering.hooks.loader import load_platform
from tiering.lifecycle.plan import MARKS_COLLECTION
from tiering.model.backup import PLATFORM, Backup, BackupKind, StoreName
from tiering.model.text import abbreviate
from tiering.stores.mongo.server.connection import CollectionShape, MongoServer, OplogHistoryId
from tiering.stores.mongo.server.inventory import ServerInventory, read_inventory
from tiering.stores.mongo.server.position import OplogPosition

CONSISTENCY = (
    "no oplog was used, so there is no PITR (point-in-time recovery). The backup contains every write from "
    "before it began, and each document is complete. Some writes that were made during the backup may be missing"
)

_APPLICATION_ORDER = (True, False, False)
"""The sort key that `_dump_order` returns for the application's collections, as opposed to Tiering's."""


def is_standalone(backup: Backup) -> bool:
    """Return whether a backup was taken without an oplog."""
    return backup.incarnation == STANDALONE


def lacks_oplog(server: MongoServer) -> bool:
    """Return whether a MongoDB server must be backed up without its oplog.

    This applies to a standalone server. It can also apply to the server of TradingAgents-CN, where Tiering's login may
    be read-only.
    """
    return not server.can_be_archived() if server.name == PLATFORM else server.is_standalone()


def take_backup(
    catalogue: Catalogue, server: MongoServer, ledger_url: SecretStr, now: datetime, progress: Progress
) -> Backup:
    """Take a full backup of a MongoDB server without using its oplog. It covers all readable databases.

    Raises:
        LeaseHeld: Another backup of this server is running.
        CommitConflict: One of Tiering's collections was dropped, a collection kept being replaced, or the server was
            restored during the backup. The backup should be retried.
    """
    source = server.name
    backup_id = new_backup_id(BackupKind.FULL, now)
    prefix = f"backups/{StoreName.MONGODB}/{source}/{backup_id}/"
    with catalogue.lease(StoreName.MONGODB, source, backup_id, now):
        incarnation = _read_incarnation(server)
        began_at = server.clock()
        with load_platform().lock_out_trims(server, ledger_url):
            before = read_collections(server, has_oplog=False)
            inventory, dumps = _dump_collections(catalogue, server, prefix, progress)
            after = read_after_dump(server, before, dumps, has_oplog=False)
        if _read_incarnation(server) != incarnation:
            raise CommitConflict(
                "back up",
                source,
                "the server was restored during the backup, so the backup could mix old and restored data",
                "Repeat the backup.",
            )
        ended_at = server.clock()

        facts: dict[str, object] = {
            **server.read_server_info(),
            **inventory_facts(inventory),
            "collections": [collection_facts(dump) for dump in dumps],
            "oplog_objects": 0,
            "oplog_entries": 0,
            "ends_wall": ended_at.isoformat(),
            "consistency": CONSISTENCY,
        }
        shapes_object = catalogue.vault.put(f"{prefix}shapes.json", layout.shapes_to_json(inventory.shapes))
        objects = (shapes_object, *(part for dump in dumps for part in dump.objects))
        begins, ends = (str(OplogPosition(int(at.timestamp()), at.microsecond // 1000)) for at in (began_at, ended_at))
        new_backup = Backup(
            backup_id=backup_id,
            store=StoreName.MONGODB,
            source=source,
            kind=BackupKind.FULL,
            parent_id=None,
            incarnation=STANDALONE,
            began_at=now,
            ended_at=max(ended_at, now),
            begins=begins,
            ends=ends,
            objects=objects,
            facts=facts,
        )
        new_backup = save_source_inventory(catalogue.vault, new_backup, before, after)
        catalogue.publish(new_backup)
    return new_backup


def _dump_collections(
    catalogue: Catalogue, server: MongoServer, prefix: str, progress: Progress
) -> tuple[ServerInventory, list[DumpedCollection]]:
    """Dump every collection, and return the server's inventory and the dumps.

    If a collection is dropped, renamed or replaced during the dump, another round dumps the new collections.
    """
    inventory = read_inventory(server)
    dumps: dict[tuple[str, str], DumpedCollection] = {}
    for number in range(ROUNDS_MAX):
        # Without an oplog, only the UUID shows that a collection was dropped and created again under the same name.
        shapes = sorted(inventory.shapes, key=_dump_order)
        collections = {(shape.namespace, shape.uuid): shape for shape in shapes if shape.kind == "collection"}
        for key, shape in collections.items():
            if key not in dumps:
                dumps[key] = dump_collection(
                    catalogue, server, prefix, shape, progress, by_id=True, round_number=number
                )
        final_inventory = read_inventory(server)
        final_keys = {(shape.namespace, shape.uuid) for shape in final_inventory.shapes}
        dumps = {key: dump for key, dump in dumps.items() if key in final_keys and not dump.is_gone}
        changed = [shape for key, shape in collections.items() if key not in dumps]
        if not changed:
            return inventory, list(dumps.values())
        # The documents of one of ours may have returned to a collection that was dumped before.
        if any(_dump_order(shape) != _APPLICATION_ORDER for shape in changed):
            break
        # A hot collection is dumped before those that its documents move to, also when it is dumped again.
        tiered_databases = {shape.database for shape in shapes if shape.name == MARKS_COLLECTION}
        if any(shape.database in tiered_databases for shape in changed):
            dumps = {key: dump for key, dump in dumps.items() if _dump_order(collections[key]) <= _APPLICATION_ORDER}
        inventory = final_inventory
    names = abbreviate([shape.namespace for shape in changed])
    raise unpublished_error(server.name, f"{names} was dropped or renamed during the backup, or its cursor was lost")


def _dump_order(shape: CollectionShape) -> tuple[bool, bool, bool]:
    """Return a key that orders collections so that a dump cannot miss a document that Tiering moves meanwhile.

    Such a document is dumped twice instead. Tiering's own progress records come first, so that they never describe a
    move that the dumped collections do not contain.
    """
    is_record = load_platform().is_gateway_database(shape.database) or shape.name == MARKS_COLLECTION
    return not is_record, shape.name.startswith("trash_"), shape.name.startswith("warm_")


def _read_incarnation(server: MongoServer) -> OplogHistoryId | None:
    """Return the ID of the server's oplog history, or None if it is unknown.

    Raise an error if the server must not be backed up, because it is being restored or is a restored copy that runs
    beside production.
    """
    incarnation = None
    with suppress(AccessDenied):  # the user may be limited to the application's databases
        incarnation = server.incarnation()
    if incarnation and incarnation.is_restoring:
        raise restoring_error(server)
    if incarnation and incarnation.is_side_copy:
        raise side_copy_error(StoreName.MONGODB, server.name)
    return incarnation
