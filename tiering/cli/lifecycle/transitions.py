"""Map the names of moves on the command line, such as `to-cold`, to `Transition` values and back.

JSON output and the metadata tables use the `Transition` values instead, such as `warm-to-cold`.
"""

from __future__ import annotations

from tiering.model import Transition

SHOWN_TRANSITIONS = {
    "to-cold": Transition.WARM_TO_COLD,
    "hot-to-warm": Transition.HOT_TO_WARM,
    "merge": Transition.MERGE,
    "compress": Transition.COMPRESS,
    "storage-class": Transition.ARCHIVE,
    "expire": Transition.EXPIRE,
}


def shown_name(transition: str) -> str:
    """Return the command-line name of a kind of move, such as `to-cold` for `warm-to-cold`."""
    return next((name for name, kind in SHOWN_TRANSITIONS.items() if kind == transition), str(transition))


def planned_name(transition: Transition, skips_warm: bool) -> str:
    """Return the argument to pass to `tiering run` to carry out a planned move, such as `to-cold`.

    If the dataset has no warm tier (`skips_warm`), a move out of the hot tier is run with `to-cold`.
    """
    if skips_warm and transition is Transition.HOT_TO_WARM:
        return shown_name(Transition.WARM_TO_COLD)
    return shown_name(transition)
