"""Choose which already verified backup chunks to read again, in order to detect storage decay.

Time is divided into cycles, and each chunk is due at a fixed point of every cycle, which is derived from the chunk's
name. A check reads the chunks that have become due since the previous check. Each chunk is therefore read once per
cycle, however often backups run.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable
from datetime import datetime

from tiering.model.backup import MONTH, StoredObject


def choose_rereads(
    chunks: Iterable[StoredObject], since: datetime, until: datetime, monthly_percent: float
) -> list[StoredObject]:
    """Return the chunks that are scheduled to be reread in the interval (`since`, `until`]."""
    cycles_per_second = monthly_percent / 100 / MONTH.total_seconds()
    begin = since.timestamp() * cycles_per_second
    end = until.timestamp() * cycles_per_second
    due_chunks = []
    for chunk in chunks:
        position = zlib.crc32(chunk.name.encode()) / 2**32
        if math.floor(end - position) > math.floor(begin - position):
            due_chunks.append(chunk)
    return due_chunks
