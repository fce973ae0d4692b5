"""Make test writes to a restored PostgreSQL, MongoDB or Redis server during a disaster recovery test.

These writes are the built-in checks (probes), and leave no data behind. Most of the functions return a summary for the
test's report.
"""

from __future__ import annotations

from contextlib import closing

from pydantic import SecretStr

from tiering import errors
from tiering.model.hash_slots import SLOTS
from tiering.model.text import plural
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.postgres.connection import Postgres, execute, fetch_one
from tiering.stores.redis.errors import connect_redis, map_redis_errors
from tiering.stores.servers.heartbeat import TAGS


def write_to_postgres(database: Postgres) -> int:
    """Commit a transaction that changes nothing, and return its ID.

    Raises:
        StoreUnavailable: it is still in recovery, or read-only.
    """
    with database.transaction("write to", database.name) as connection:
        row = fetch_one(connection, "SELECT pg_is_in_recovery()")
        if row is None or row[0]:
            raise errors.StoreUnavailable(
                "write to",
                database.name,
                "PostgreSQL is still in recovery",
                "Wait until PostgreSQL has replayed its WAL, and try again.",
            )
        execute(connection, "CREATE TEMPORARY TABLE drill_probe (n int) ON COMMIT DROP")
        number = fetch_one(connection, "SELECT pg_current_xact_id()::text::bigint")
    return int(number[0]) if number else 0


def write_to_mongo(database: MongoDatabase) -> str:
    """Write, read and drop one document, and list the collections."""
    with map_errors("write to", database.name):
        probe = database.collection("tiering_drill_probe")
        probe.insert_one({"_id": "probe"})
        count = probe.count_documents({})
        probe.drop()
        names = database.database.list_collection_names()
    if count != 1:
        raise errors.VerificationError(
            "write to",
            database.name,
            "a test write could not be read back from the restored MongoDB",
            "Take a full backup, and run the drill again.",
        )
    return f"a document written and read, {plural(len(names), 'collection')}"


def write_to_redis(url: SecretStr) -> str:
    """Write and read a key in every eighth of the hash slots, and count all keys.

    Raises:
        VerificationError: a slot is not served, or a key could not be read back.
    """
    with map_redis_errors("probe", "Redis"), closing(connect_redis(url)) as client:
        for tag in TAGS:
            key = f"tiering:drill:{{{tag}}}"
            client.set(key, tag, ex=60)
            if client.get(key) != tag:
                raise errors.VerificationError(
                    "probe",
                    "Redis",
                    f"the test key {key} could not be read back from the restored Redis",
                    "Take a full backup, and run the drill again.",
                )
            client.unlink(key)
        routing = {}
        if hasattr(client, "cluster_info"):
            info = client.cluster_info()
            routing = {"target_nodes": client.PRIMARIES}
            node_info = info if "cluster_state" in info else next(iter(info.values()))
            slot_count = int(node_info["cluster_slots_ok"])
            if node_info["cluster_state"] != "ok" or slot_count != SLOTS:
                raise errors.VerificationError(
                    "probe",
                    "Redis",
                    f"the restored cluster is not healthy; {slot_count} of {SLOTS} slots are served",
                    "Take a full backup, and run the drill again.",
                )
        keys = plural(int(client.dbsize(**routing)), "key")
        return f"{SLOTS} slots, {keys}" if routing else keys
