"""A data class for the retention period that Tiering last recorded for a dataset.

Tiering compares this record with the policy file in order to notice when the retention period has been shortened.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from tiering.model import Span


@dataclass(frozen=True, slots=True)
class RecordedRetention:
    """A dataset's established retention period, saved so that Tiering notices when the policy shortens it.

    Attributes:
        usual: The established retention period. None means forever.
        shorter: A shorter period that has already been used to expire rows, but does not count as established yet.
        shortened_at: When the shorter period was first used.
    """

    usual: Span | None
    shorter: Span | None = None
    shortened_at: datetime | None = None
