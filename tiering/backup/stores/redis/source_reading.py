"""Read a Redis master's key count from INFO, to check that a backup is complete.

The key count in the RDB snapshot's own header is not used, because the check needs an independent source.
"""

from __future__ import annotations

import re
from contextlib import closing

from pydantic import SecretStr

from tiering.backup.plan.source_inventory import SourceItem
from tiering.backup.stores.redis.keys import TIMEOUT_SECONDS
from tiering.stores.redis.errors import connect_node, map_redis_errors

_REMOVES_MANY_KEYS = re.compile(r"cmdstat_(del|unlink|flushall|flushdb|migrate)$")
_MAY_REMOVE_ONE_KEY = re.compile(r"cmdstat_.*(del|pop|rem|trim|move|rename|expire|getex|store)")


def read_master(url: SecretStr, subject: str) -> SourceItem:
    """Return a master's key count over all databases, with counters of the key removals since it started."""
    with map_redis_errors("count keys of", subject), closing(connect_node(url, TIMEOUT_SECONDS)) as node:
        info = node.info("all")  # one command, so that the counters and the keys are of the same moment
    key_count = 0
    bulk_removals = 0
    removed = int(info.get("expired_keys", 0)) + int(info.get("evicted_keys", 0))
    for name, value in info.items():
        if re.fullmatch(r"db\d+", name):
            key_count += int(value["keys"])
        elif _REMOVES_MANY_KEYS.match(name):
            bulk_removals += int(value["calls"])
        elif _MAY_REMOVE_ONE_KEY.match(name):
            removed += int(value["calls"])
    return SourceItem(key_count, f"{info.get('run_id')} {bulk_removals}", removed)
