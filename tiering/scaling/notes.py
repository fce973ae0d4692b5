"""What is remembered between two decisions on a store, as text: its module under wiring/scaling/ keeps it somewhere."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime

from tiering.model.scaling import Sample

SAMPLES_MAX = 60


@dataclass(frozen=True, slots=True)
class Notes:
    """What is remembered.

    Attributes:
        changed_at: when the number of nodes last changed; where that is not known, since when it is noted.
        samples: oldest first.
    """

    changed_at: datetime
    samples: tuple[Sample, ...] = ()

    def with_sample(self, sample: Sample) -> Notes:
        """Add what was measured now, and let the oldest go."""
        return Notes(self.changed_at, (*self.samples, sample)[-SAMPLES_MAX:])

    def as_text(self) -> str:
        """Write them down."""
        samples = [(one.at.isoformat(), round(one.use, 4), one.nodes) for one in self.samples]
        return json.dumps({"changed_at": self.changed_at.isoformat(), "samples": samples})


def read_notes(text: str, now: datetime) -> Notes:
    """Read them; where there are none, counting begins now."""
    try:
        told = json.loads(text) if text else {}
        samples = tuple(Sample(datetime.fromisoformat(at), use, nodes) for at, use, nodes in told.get("samples", ()))
        return Notes(datetime.fromisoformat(told["changed_at"]) if told else now, samples)
    except (ValueError, KeyError, TypeError, AttributeError):  # another version's, or somebody else's
        return Notes(now)
