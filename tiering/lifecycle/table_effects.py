"""Provide the objects that move PostgreSQL rows between tiers, undo those moves, and make temporary read copies.

kinds.py imports this module only when it handles a PostgreSQL dataset.
"""

from __future__ import annotations

from collections.abc import Mapping

from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.archive import LakeObjectArchival
from tiering.lifecycle.read_copies import TableReadCopies
from tiering.lifecycle.retention.expire import TableExpiry
from tiering.lifecycle.tables.compress import TableCompression
from tiering.lifecycle.tables.hot_to_warm import TableHotToWarm
from tiering.lifecycle.tables.merge import TableMerge
from tiering.lifecycle.tables.undo import TableUndo
from tiering.lifecycle.tables.warm_to_cold import TableWarmToCold
from tiering.model import Transition

UNDO = TableUndo()
READ_COPIES = TableReadCopies()
TRANSITIONS: Mapping[Transition, TransitionEffects] = {
    Transition.HOT_TO_WARM: TableHotToWarm(),
    Transition.MERGE: TableMerge(),
    Transition.COMPRESS: TableCompression(),
    Transition.WARM_TO_COLD: TableWarmToCold(),
    Transition.ARCHIVE: LakeObjectArchival(),
    Transition.EXPIRE: TableExpiry(READ_COPIES),
}
