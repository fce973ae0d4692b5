"""Stream the contents of a MongoDB dump, and verify them against the recorded counts and checksums."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing

from tiering.backup.mongo.take import DumpedCollection
from tiering.backup.mongo.window import read_dump_oplog
from tiering.backup.stores.mongo import layout
from tiering.backup.stores.mongo.oplog import RawEntry
from tiering.backup.vault.encrypted import Vault
from tiering.errors import FingerprintMismatch
from tiering.model.backup import Backup
from tiering.model.text import plural
from tiering.stores.bson.batches import RawBatch, hash_batches


def read_collection(vault: Vault, collection: DumpedCollection) -> Generator[RawBatch]:
    """Yield the documents of a collection."""
    if collection.objects:
        with vault.stream(collection.objects) as stream:
            yield from layout.split_batches(stream)


def verify_collection(vault: Vault, backup: Backup, collection: DumpedCollection) -> Generator[RawBatch]:
    """Yield a dumped collection's documents, then raise FingerprintMismatch if their count or checksum is wrong."""
    count = 0
    total = 0
    with closing(read_collection(vault, collection)) as batches:
        for batch in batches:
            fingerprint = hash_batches([batch])
            count += fingerprint.row_count
            total = (total + fingerprint.columns[0].hash_sum) % 2**64
            yield batch
    if (count, total) != (collection.count, collection.hash_sum):
        cause = f"the count or checksum differs: found {plural(count, 'document')}, expected {collection.count:,}"
        raise FingerprintMismatch("verify", f"{backup.backup_id} {collection.namespace}", cause, "Take a new backup.")


def verify_dump_oplog(vault: Vault, backup: Backup) -> Iterator[list[RawEntry]]:
    """Yield the oplog entries stored with a dump, then raise FingerprintMismatch if their count is wrong."""
    count = 0
    for entries in read_dump_oplog(vault, backup):
        count += len(entries)
        yield entries
    if count != backup.facts["oplog_entries"]:
        cause = f"found {plural(count, 'entry', 'entries')}, expected {backup.facts['oplog_entries']}"
        raise FingerprintMismatch("verify", f"{backup.backup_id} oplog", cause, "Take a new backup.")
