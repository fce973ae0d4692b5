"""Let a query read hot rows from a PostgreSQL replica that has caught up with the primary.

Tiering's metadata and the warm rows still come from the primary, in a later snapshot. Rows that move between the two
snapshots are read twice and then deduplicated. A lagging replica is never used, because it could return an old version
of a row that has since moved.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from tiering import errors
from tiering.model.backup import lsn_number
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import find_replicas, last_record_end, replayed_lsn

WAIT_SECONDS_MAX = 0.5
PAUSE_SECONDS = 0.01


@contextmanager
def open_replica(stores: Stores) -> Iterator[Stores | None]:
    """Yield a copy of `stores` that uses a replica as the hot database, or None if no replica is up to date.

    One replica is chosen at random, and only that replica is checked.
    """
    replicas, target_lsn = find_replicas(stores.hot)
    if not replicas:
        yield None
        return
    with closing(random.choice(replicas)) as replica:  # noqa: S311 - not a secret
        is_current = _has_replayed(replica, last_record_end(lsn_number(target_lsn)))
        yield replace(stores, hot=replica, is_one_database=False) if is_current else None


def _has_replayed(replica: Postgres, target_lsn: int) -> bool:
    """Wait briefly for a replica to replay the WAL up to an LSN, and return whether it has."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    try:
        while (replay_lsn := replayed_lsn(replica)) is not None and replay_lsn < target_lsn:
            if time.monotonic() > deadline:
                return False
            time.sleep(PAUSE_SECONDS)
    except errors.TieringError:
        return False
    return replay_lsn is not None
