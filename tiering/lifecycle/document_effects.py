"""Provide the objects that move MongoDB documents between tiers, undo those moves, and make temporary read copies.

kinds.py imports this module only when it handles a MongoDB dataset.
"""

from __future__ import annotations

from collections.abc import Mapping

from tiering.lifecycle.documents.hot_to_warm import DocumentHotToWarm
from tiering.lifecycle.documents.merge import DocumentMerge
from tiering.lifecycle.documents.rehydrate import DocumentReadCopies
from tiering.lifecycle.documents.undo import DocumentUndo
from tiering.lifecycle.documents.warm_to_cold import DocumentWarmToCold
from tiering.lifecycle.effects import TransitionEffects
from tiering.lifecycle.lake.archive import LakeObjectArchival
from tiering.lifecycle.retention.expire import DocumentExpiry
from tiering.model import Transition

UNDO = DocumentUndo()
READ_COPIES = DocumentReadCopies()
TRANSITIONS: Mapping[Transition, TransitionEffects] = {
    Transition.HOT_TO_WARM: DocumentHotToWarm(),
    Transition.MERGE: DocumentMerge(),
    Transition.WARM_TO_COLD: DocumentWarmToCold(),
    Transition.ARCHIVE: LakeObjectArchival(),
    Transition.EXPIRE: DocumentExpiry(READ_COPIES),
}
