"""Keep the TTL indexes of a restored MongoDB copy from deleting documents, until the copy replaces production.

A TTL index uses the current time, not the time to which the server was restored. The copy therefore gets its indexes
without their TTL. The server parameter `ttlMonitorEnabled` is not used: it does not survive a restart or an election,
and managed services do not let users set it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from tiering.backup.stores.mongo.replay import CollectionContent
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server import dump
from tiering.stores.mongo.server.connection import MongoServer, SuspendedTtl

_TTL = "expireAfterSeconds"
_CONVERTS_VERSION_MIN = 6
"""The first major version of MongoDB whose `collMod` can turn an ordinary index into a TTL index."""
_LONGEST_TTL_SECONDS = 2**31 - 1
"""68 years. On older servers, a suspended TTL index gets this TTL."""


def suspend_ttl(server: MongoServer, contents: Mapping[str, CollectionContent]) -> list[SuspendedTtl]:
    """Remove the TTLs from the definitions of collections whose indexes are not built yet, and return those TTLs."""
    major_version = int(str(server.read_server_info()["version"]).partition(".")[0])
    suspended: list[SuspendedTtl] = []
    for namespace, content in sorted(contents.items()):
        if _TTL in content.options:  # a clustered collection has its TTL among its options
            suspended.append({"namespace": namespace, "index": "", "seconds": content.options.pop(_TTL)})
        for name, index in content.indexes.items():
            if _TTL not in index:
                continue
            inactive_index = dict(index)
            suspended.append({"namespace": namespace, "index": name, "seconds": inactive_index.pop(_TTL)})
            if major_version < _CONVERTS_VERSION_MIN:
                inactive_index[_TTL] = _LONGEST_TTL_SECONDS
            content.indexes[name] = inactive_index
    return suspended


def resume_ttl(server: MongoServer, suspended: Iterable[SuspendedTtl]) -> None:
    """Give indexes their TTLs back, except where someone has dropped the index or set another TTL. Idempotent."""
    for ttl in suspended:
        collection = server.collection(ttl["namespace"])
        with map_errors("list indexes", ttl["namespace"]):
            options = collection.options()
            index = collection.index_information().get(ttl["index"])
        if not ttl["index"] and "clusteredIndex" in options and _TTL not in options:
            dump.modify_collection(server, ttl["namespace"], {_TTL: ttl["seconds"]})
        elif index is not None and index.get(_TTL) in (None, _LONGEST_TTL_SECONDS):
            dump.modify_collection(server, ttl["namespace"], {"index": {"name": ttl["index"], _TTL: ttl["seconds"]}})
