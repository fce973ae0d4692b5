"""Suggest the policy key `move_when` for a table or collection that has a status column."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from tiering.onboarding.plan.candidates import CandidateFinding, split_words

_STATUS_WORDS = ("status", "state")


class MoveWhenSuggestion(CandidateFinding):
    """The note that old rows move whatever their status is. It does not apply in a class that has `move_when`."""


def suggest_move_when(names: Iterable[str], *, is_collection: bool) -> Iterator[CandidateFinding]:
    """Yield a suggestion for the likeliest status column, such as `status` or `order_state`, if there is one."""
    matches = [name for name in sorted(names) if (words := split_words(name)) and words[-1] in _STATUS_WORDS]
    if not matches:
        return
    # A `state` is often part of an address, so a `status` is preferred.
    name = min(matches, key=lambda name: (split_words(name)[-1] != "status", len(name)))
    if is_collection:
        example = f"{{{name}: closed}}"
    elif name.isidentifier() and name == name.lower():
        example = f"\"{name} = 'closed'\""
    else:
        example = f"'\"{name}\" = ''closed'''"
    yield MoveWhenSuggestion(
        f"old rows will move whatever their {name} is",
        f"To keep unfinished rows until they are finished, add a condition such as `move_when: {example}`.",
        needs_decision=True,
    )
