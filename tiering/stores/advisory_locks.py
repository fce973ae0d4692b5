"""The names and keys of all PostgreSQL advisory locks that Tiering uses.

Never change a key: during an upgrade, processes of the old and the new release must use the same locks. Backups and
regional failover must work without PostgreSQL, so they use leases in an S3 bucket instead (`backup/lease.py` and
`regions/lease.py`).
"""

from __future__ import annotations

from enum import StrEnum

LEASE_SPACE = 0x7 << 28
"""The first half of the advisory lock key that protects a move. The second half is the move's ID.

The value was chosen to avoid collisions with applications' locks.
"""

LAKE_CATALOG_KEY = 0x7469_6572_6C61_6B65
"""Serialises the creation of the Iceberg catalog's tables. It spells "tierlake"."""

IS_LOCKED = """EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 1
                         AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                         AND (classid::bigint << 32 | objid::bigint) = hashtextextended({}, 0))"""
"""An SQL condition that is true while a session holds the lock whose name the SQL expression `{}` gives."""


class Lock(StrEnum):
    """The names of the advisory locks. A lock's key is the hash of its name.

    Where a name contains `{}`, use `format` to fill in the dataset, the table or the location.
    """

    # Held for a whole operation, on a connection of their own. A process that holds one takes only later ones, and
    # leases after all of them. A lock that is taken is refused after two seconds, so these cannot deadlock.
    UNDO = "tiering.undo {}"  # by the command's arguments; it shows that the undo is running
    RECONCILE = "tiering.reconcile"
    REPAIR = "tiering.repair"
    ERASE = "tiering.erase"  # also held by whatever could bring erased rows back
    ADOPT = "tiering.adopt"  # also held by a backup of the platform's MongoDB, against trims
    DISCARD = "tiering.discard {}"
    RESOLVE = "tiering.resolve conflicts of {}"
    SHRINK = "tiering.shrink"
    UNTIER = "tiering.untier {}"
    CONVERT = "tiering.convert {}"
    DELETE = "tiering.delete {}"  # by its number; it excludes nothing, and only shows that the delete is running
    CACHE_WRITER = "tiering.cache writer {}"  # likewise, for a command that has yet to invalidate the cache
    STAGE_TABLE = "tiering.fill {}"
    MOVED_KEYS = "tiering.merge keys {}"  # in the hot database
    HEARTBEAT = "tiering.heartbeat"
    SIDE_COPY = "tiering.kept side copy"  # shared by the keepers of side copies, and awaited by an erasure

    # Held until a transaction ends. PostgreSQL detects their deadlocks, and the transaction is retried.
    STEP_GATE = "tiering.steps"  # shared by the steps of moves; a logical backup takes it to get its snapshots
    INSTALL = "tiering.install"
    LAKE_SERVER = "tiering.tiering_lake"
    DEFINITION = "tiering.redefine.{}"
    COLUMNS = "tiering.columns.{}"
    HOLDS = "tiering.holds"
    DISK_BUDGET = "tiering.disk_budget"
    KEPT_RANGES = "tiering.kept.{}"
    MOVED_RANGES = "tiering.moved.{}"
    VALIDATOR = "tiering.validator.{}"
    READ_COPIES = "tiering.rehydrate.{}"
    READ_COPY = "tiering.rehydrate.{}.{}"
    TRASH_ITEM = "tiering.sweep.{}"
    PUBLISH = "tiering.publish.{}"
    EXTERNAL_CATALOG = "tiering.catalog.{}"
    MARKER = "tiering.marker.{}"  # this and the next are taken by functions in tiering/sql/
    AUDIT_CHAIN = "tiering.audit_chain"
