"""Back up MongoDB: a dump of every user database, and the oplog entries written during the dump.

Documents change while the dump is read. Replaying the oplog from before the dump's start to its end makes it consistent
at one cluster time, `ends`. The archived oplog (`oplog.py`) continues from there. A snapshot read is not used because
MongoDB keeps only five minutes of history, which a large dump outlasts. Users and roles are not backed up: they are
created when a server is set up. The entry `left_out` in the backup's metadata lists them, along with anything else that
the backup lacks.

Oplog replay finds collections by name, so a backup lists each collection under the name that it had when the dump
started. A collection that is renamed during the dump is dumped again. A collection that is created during the dump, for
example by `$out`, is restored from the oplog alone.

A backup consists of these objects: `shapes.json` (options and indexes), `dump/<database>/<collection>.bson.…`,
`oplog.bson.…`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, cast
from uuid import uuid4

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id, no_progress
from tiering.backup.interface import side_copy_error
from tiering.backup.mongo.window import OplogWindow
from tiering.backup.plan.losses import is_content_collection
from tiering.backup.plan.source_inventory import SourceReading, is_short
from tiering.backup.primary import empty_server_error
from tiering.backup.source_inventory import save_source_inventory
from tiering.backup.stores.mongo import layout
from tiering.backup.stores.mongo.collection_history import CollectionHistory
from tiering.backup.stores.mongo.source_reading import read_collections
from tiering.backup.stores.mongo.staging import ABORT_COMMAND
from tiering.errors import CommitConflict, StoreUnavailable
from tiering.model.backup import OMITTED, Backup, BackupKind, StoredObject, StoreName
from tiering.stores.bson.batches import RawBatch, hash_batches
from tiering.stores.mongo.server.connection import (
    ADMIN_DATABASE,
    CollectionShape,
    MongoServer,
    OplogHistoryId,
    is_backed_up,
    public_namespace,
    split_namespace,
)
from tiering.stores.mongo.server.dump import CollectionDropped, read_documents
from tiering.stores.mongo.server.inventory import ServerInventory, read_inventory
from tiering.stores.mongo.server.position import OplogPosition

ROUNDS_MAX = 5
"""The maximum number of attempts to dump a collection that keeps being renamed."""

AWAITS_RESTORE = "empty"
"""The history ID (incarnation) that marks an empty replica set found in place of the backed-up server.

The mark remains even after applications have written to the server.
"""

EMPTY_SHARE = 0.1
"""A new replica set counts as empty if it has at most this fraction of the newest backup's documents."""


@dataclass(frozen=True, slots=True)
class DumpedCollection:
    """The dump of one MongoDB collection in a backup.

    Attributes:
        count: The number of documents in the dump.
        hash_sum: The sum of the documents' hashes, which serves as the dump's checksum.
        is_gone: Whether the collection was dropped during the dump, in which case its documents are left out.
    """

    namespace: str
    count: int
    hash_sum: int
    size_bytes: int
    objects: tuple[StoredObject, ...] = ()
    is_gone: bool = False


DumpsByUuid = dict[str, tuple[CollectionShape, DumpedCollection]]


def take_mongo_backup(
    catalogue: Catalogue, url: SecretStr, source: str, now: datetime, progress: Progress = no_progress
) -> Backup:
    """Take a full backup of a server's user databases. The user must be allowed to read them and `local`.

    Raises:
        LeaseHeld: another backup of this server is running.
        CommitConflict: a collection was renamed during each of its dumps, or a cursor was lost. Retry.
        PermanentError: the server has no oplog.
    """
    backup_id = new_backup_id(BackupKind.FULL, now)
    with MongoServer(url, source) as server, catalogue.lease(StoreName.MONGODB, source, backup_id, now):
        incarnation = ensure_incarnation(catalogue, server, source, now)
        # An open transaction may commit during the dump, and its replay needs all its entries.
        begins = server.oldest_transaction() or server.committed_position()
        prefix = f"backups/{StoreName.MONGODB}/{source}/{backup_id}/"
        # The oplog is copied while the dump runs, because it could roll over before a long dump ends.
        with OplogWindow(server, begins, catalogue.vault, prefix) as window:
            before = read_collections(server, has_oplog=True)
            inventory = read_inventory(server)
            by_uuid = _dump_in_rounds(catalogue, server, prefix, inventory, window, begins, progress)
            ends = window.finish()
        if ensure_incarnation(catalogue, server, source, now) != incarnation:
            raise CommitConflict(
                "back up",
                source,
                "the server was restored during the backup, so the backup could mix old and restored data",
                "Repeat the backup.",
            )
        if window.obstacle:
            raise unpublished_error(source, f"during the dump, {window.obstacle}")
        shapes, dumps = _rewind_to_start(source, inventory, by_uuid, window.read_history(ends))
        after = read_after_dump(server, before, dumps, has_oplog=True)

        head = catalogue.vault.put(f"{prefix}shapes.json", layout.shapes_to_json(shapes))
        tail = window.objects
        last = window.written_at
        progress(sum(part.size_bytes for part in tail), layout.OPLOG)
        facts: dict[str, object] = {
            **server.read_server_info(),
            **inventory_facts(inventory),
            "collections": [collection_facts(dump) for dump in dumps],
            "oplog_objects": len(tail),
            "oplog_entries": window.count,
            "ends_wall": (last or now).isoformat(),
            "fork": dict(incarnation.fork),
        }
        new_backup = Backup(
            backup_id=backup_id,
            store=StoreName.MONGODB,
            source=source,
            kind=BackupKind.FULL,
            parent_id=None,
            incarnation=incarnation.name,
            began_at=now,
            ended_at=max(last or now, now),
            begins=str(begins),
            ends=str(ends),
            objects=(head, *(part for dump in dumps for part in dump.objects), *tail),
            facts=facts,
        )
        new_backup = save_source_inventory(catalogue.vault, new_backup, before, after)
        catalogue.publish(new_backup)
    return new_backup


def ensure_incarnation(catalogue: Catalogue, server: MongoServer, source: str, now: datetime) -> OplogHistoryId:
    """Return the ID of a MongoDB server's oplog history (its incarnation), assigning an ID on first use.

    Raises:
        StoreUnavailable: A restore is writing to the server.
        PermanentError: The server is a restored copy that runs beside production, or is a new replica set that lacks
            the backed-up data.
    """
    if is_awaiting_restore(catalogue, server, source):
        server.ensure_incarnation(AWAITS_RESTORE, now)
        raise empty_server_error(StoreName.MONGODB, source)
    incarnation = assign_incarnation(server, now)
    if incarnation.is_restoring:
        raise restoring_error(server)
    if incarnation.suspended_ttls:  # its backups would lack them for good
        raise side_copy_error(StoreName.MONGODB, source)
    # A side copy may be backed up as a source of its own, but not beside the backups of another incarnation.
    backups = catalogue.backups(StoreName.MONGODB, source) if incarnation.is_side_copy else []
    if any(backup.incarnation != incarnation.name for backup in backups):
        raise side_copy_error(StoreName.MONGODB, source)
    return incarnation


def assign_incarnation(server: MongoServer, now: datetime) -> OplogHistoryId:
    """Return the ID of a MongoDB server's oplog history, first assigning a new ID if necessary.

    A new ID is assigned if the server has none, or is marked as an empty replacement that awaits a restore.
    """
    name = uuid4().hex[:16]
    incarnation = server.incarnation() or server.ensure_incarnation(name, now)
    if incarnation.name == AWAITS_RESTORE:
        incarnation = OplogHistoryId(name)
        server.record_incarnation(incarnation, note="accepted without a restore", now=now)
    return incarnation


def is_awaiting_restore(catalogue: Catalogue, server: MongoServer, source: str) -> bool:
    """Return whether a MongoDB server is a new replica set that lacks the backed-up data. This function only reads."""
    incarnation = server.incarnation()
    if incarnation and incarnation.name != AWAITS_RESTORE:
        return False
    backups = catalogue.backups(StoreName.MONGODB, source)
    # A standalone server never has an incarnation, and its backups have no `fork`.
    if not backups or "fork" not in backups[-1].facts or server.is_standalone():
        return False
    if incarnation:
        return True
    saved = {dump.namespace: dump.count for dump in collections_of(backups[-1])}
    present = {name: item.amount for name, item in read_collections(server, has_oplog=True).items.items()}
    return _count_content(present) <= EMPTY_SHARE * _count_content(saved)


def find_lost_predecessor(catalogue: Catalogue, backup: Backup) -> Backup | None:
    """If `backup` is of a new, nearly empty server, return the last backup from before the data was lost."""

    def count(counted: Backup) -> int:
        return _count_content({dump.namespace: dump.count for dump in collections_of(counted)})

    def read_uuids(listed: Backup) -> set[str]:
        return {shape.uuid for shape in layout.shapes_from_json(catalogue.vault.fetch(listed.objects[0])) if shape.uuid}

    for earlier in reversed(catalogue.backups(StoreName.MONGODB, backup.source)):
        if earlier.began_at < backup.began_at and count(backup) < EMPTY_SHARE * count(earlier):
            return earlier if read_uuids(backup).isdisjoint(read_uuids(earlier)) else None
    return None


def _count_content(counts: dict[str, int]) -> int:
    return sum(count for namespace, count in counts.items() if is_content_collection(split_namespace(namespace)[1]))


def restoring_error(server: MongoServer) -> StoreUnavailable:
    """Build the error for a backup of a server whose restore has not finished."""
    hint = f"Wait for the restore to finish. If it was interrupted, repeat it, or undo it with {ABORT_COMMAND}."
    return StoreUnavailable("back up", server.name, "a restore is writing to the server", hint)


def collections_of(backup: Backup) -> list[DumpedCollection]:
    """Return the MongoDB collections that a backup contains, as listed in the backup's metadata."""
    by_name = {stored.name: stored for stored in backup.objects}
    collections = cast("list[dict[str, Any]]", backup.facts["collections"])
    dumped = []
    for collection in collections:
        namespace = str(collection["namespace"])
        count = int(collection["count"])
        hash_sum = int(collection["hash_sum"], 16)
        objects = tuple(by_name[backup.prefix + name] for name in collection["objects"])
        dumped.append(DumpedCollection(namespace, count, hash_sum, int(collection["size_bytes"]), objects))
    return dumped


def time_series_of(backup: Backup) -> tuple[str, ...]:
    """Return the time series collections that a backup left out."""
    return tuple(cast("list[str]", backup.facts.get("time_series", ())))


@dataclass
class _DocumentStream:
    """A collection as a readable stream of BSON, counted and hashed while it is read."""

    batches: Iterator[RawBatch]
    progress: Callable[[int], None]
    count: int = 0
    hash_sum: int = 0
    size_bytes: int = 0
    _now: memoryview = field(default_factory=lambda: memoryview(b""))

    def readinto(self, buffer: memoryview) -> int:
        while not self._now:
            batch = next(self.batches, None)
            if batch is None:
                return 0
            fingerprint = hash_batches([batch])
            self.count += fingerprint.row_count
            self.hash_sum = (self.hash_sum + fingerprint.columns[0].hash_sum) % 2**64
            self.size_bytes += batch.size_bytes
            self.progress(batch.size_bytes)
            self._now = memoryview(batch.data)
        block = self._now[: len(buffer)]
        self._now = self._now[len(buffer) :]
        buffer[: len(block)] = block
        return len(block)


def dump_collection(
    catalogue: Catalogue,
    server: MongoServer,
    prefix: str,
    shape: CollectionShape,
    progress: Progress,
    *,
    by_id: bool = False,
    after: OplogPosition | None = None,
    round_number: int = 0,
) -> DumpedCollection:
    """Upload all documents of a MongoDB collection to the backup repository.

    With `by_id`, documents are read in `_id` order, so that a document that is deleted and inserted again meanwhile is
    not dumped twice.
    """
    name = shape.namespace
    by_id = by_id and not shape.options.keys() & {"capped", "clusteredIndex"}  # these have an order of their own
    stream = _DocumentStream(read_documents(server, name, by_id=by_id, after=after), lambda size: progress(size, name))
    path = f"{layout.file_stem(shape.database)}/{layout.file_stem(shape.name)}.bson."
    if round_number:
        path += f"{round_number}."
    try:
        parts = catalogue.vault.put_stream(f"{prefix}dump/{path}", stream)
    except CollectionDropped:
        return DumpedCollection(name, 0, 0, 0, (), is_gone=True)
    return DumpedCollection(name, stream.count, stream.hash_sum, stream.size_bytes, parts)


def read_after_dump(
    server: MongoServer, before: SourceReading, dumps: list[DumpedCollection], *, has_oplog: bool
) -> SourceReading:
    """Read the collections' document counts after a dump, for the check that the dump is complete.

    A collection whose dump seems too short is counted exactly, so that a wrong estimate cannot fail the backup.
    """
    counts = {dump.namespace: dump.count for dump in dumps}
    short_names = {name for name, item in before.items.items() if is_short(counts.get(name), item.amount)}
    return read_collections(server, has_oplog=has_oplog, recounted=short_names)


def _dump_in_rounds(
    catalogue: Catalogue,
    server: MongoServer,
    prefix: str,
    inventory: ServerInventory,
    window: OplogWindow,
    since: OplogPosition,
    progress: Progress,
) -> DumpsByUuid:
    """Dump every collection, repeating the dump of any collection that was renamed meanwhile.

    During a rename, a read by name may have found a different collection, or nothing.
    """
    dumps: DumpsByUuid = {}
    shapes = [shape for shape in inventory.shapes if shape.kind == "collection"]
    for number in range(ROUNDS_MAX):
        for shape in shapes:
            # A restore explains a duplicate by a write under the first name, so a renamed collection must have none.
            dump = dump_collection(
                catalogue, server, prefix, shape, progress, by_id=number > 0, after=since, round_number=number
            )
            dumps[shape.uuid] = shape, dump
        until = server.await_majority()
        renamed_uuids = window.read_history(until).renamed_after(since) & {shape.uuid for shape in shapes}
        if not renamed_uuids:
            break
        for uuid in renamed_uuids:
            del dumps[uuid]
        since = until
        shapes = [shape for shape in read_inventory(server).shapes if shape.uuid in renamed_uuids]
    return dumps


def _rewind_to_start(
    source: str, inventory: ServerInventory, by_uuid: DumpsByUuid, history: CollectionHistory
) -> tuple[list[CollectionShape], list[DumpedCollection]]:
    """Return the collection definitions and dumps under the names that they had when the backup started.

    Raise CommitConflict if oplog replay could not make the dump consistent.
    """
    shapes = {shape.namespace: shape for shape in inventory.shapes if shape.kind != "collection"}
    dumps = []
    for uuid in dict.fromkeys([*by_uuid, *_list_renamed(source, inventory, history)]):
        shape, dump = by_uuid.get(uuid, (CollectionShape("", "", uuid=uuid), None))
        namespace = history.first_names.get(uuid, shape.namespace)
        if not namespace:  # the oplog creates it
            continue
        if uuid in history.transient:  # replay drops it, but may rename it first
            dump = DumpedCollection(namespace, 0, 0, 0)
        if dump is None:
            raise unpublished_error(source, f"{namespace} was renamed during each attempt to dump it")
        if dump.is_gone:
            raise unpublished_error(
                source, f"the cursor on {namespace} was lost, although the collection was not dropped"
            )
        database, name = split_namespace(namespace)
        shapes[namespace] = replace(shape, database=database, name=name)
        dumps.append(replace(dump, namespace=namespace))
    return [shapes[namespace] for namespace in sorted(shapes)], dumps


def _list_renamed(source: str, inventory: ServerInventory, history: CollectionHistory) -> Iterator[str]:
    """Yield the UUIDs of the renamed collections that belong in the backup."""

    def is_saved(namespace: str) -> bool:
        database, name = split_namespace(namespace)
        is_listed = inventory.has_admin or database != ADMIN_DATABASE
        return is_listed and is_backed_up(name) and public_namespace(namespace) not in inventory.time_series

    for rename in history.renames:
        if is_saved(rename.before) != is_saved(rename.after):
            cause = f"{rename.before} was renamed to {rename.after}, and backups leave out one of these names"
            raise unpublished_error(source, cause)
        if is_saved(rename.before):
            yield rename.uuid


def unpublished_error(source: str, cause: str) -> CommitConflict:
    """Build the error for a dump that a concurrent change has made unusable."""
    return CommitConflict("back up", source, cause, "The incomplete backup will not be used. Repeat the backup.")


def inventory_facts(inventory: ServerInventory) -> dict[str, object]:
    """Return the backup metadata that lists what was omitted."""
    left_out = [f"the time series collection {namespace}" for namespace in inventory.time_series]
    if not inventory.has_admin:
        left_out.append("admin and any other database that Tiering's user may not read")
    left_out += ["users and roles", "the databases local and config"]
    facts = {"has_admin": inventory.has_admin, "time_series": list(inventory.time_series), "left_out": left_out}
    return facts | {OMITTED: list(inventory.time_series)}


def collection_facts(collection: DumpedCollection) -> dict[str, object]:
    """Convert the description of a dumped MongoDB collection to a dict for the backup's metadata."""
    names = ["dump/" + part.name.partition("/dump/")[2] for part in collection.objects]
    return {
        "namespace": collection.namespace,
        "count": collection.count,
        "hash_sum": f"{collection.hash_sum:016x}",
        "size_bytes": collection.size_bytes,
        "objects": names,
    }
