"""Read hot rows from a replica that lacks nothing which was committed before the query began.

The ledger, warm rows and the names of lake files still come from the primary, in a snapshot that is taken later. That
is how two databases are read: a unit that moved in between is seen twice, and dropped at its older place.
Does not: use a replica that is behind. One could have an older version of a row that has moved since.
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
from tiering.stores.postgres.standby import find_replicas, replayed

WAIT_SECONDS_MAX, PAUSE_SECONDS = 0.5, 0.01
PAGE_BYTES, HEADER_BYTES = 8192, (24, 40)


@contextmanager
def with_replica(stores: Stores) -> Iterator[Stores | None]:
    """Yield the stores with a replica in place of the hot database; None: there is none, or it is behind."""
    replicas, until = find_replicas(stores.hot)
    if not replicas:
        yield None
        return
    with closing(random.choice(replicas)) as replica:  # noqa: S311 - not a secret
        yield (
            replace(stores, hot=replica, is_one_database=False)
            if _reaches(replica, last_end(lsn_number(until)))
            else None
        )


def last_end(position: int) -> int:
    """Say where the last record ends if the next one begins at a position of the log: a page's header may lie between.

    Source: xlog_internal.h of PostgreSQL: headers of 24 bytes, and of 40 at the beginning of a segment.
    """
    within = position % PAGE_BYTES
    return position - within if within in HEADER_BYTES else position


def _reaches(replica: Postgres, until: int) -> bool:
    """Wait a moment until it has carried out the primary's log so far."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    try:
        while (at := replayed(replica)) is not None and at < until:
            if time.monotonic() > deadline:
                return False
            time.sleep(PAUSE_SECONDS)
    except errors.TieringError:
        return False
    return at is not None
