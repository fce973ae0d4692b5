"""Suggest which column identifies a person (the policy's `subject`), based on column or field names.

This is only a suggestion. The user must decide, because an erasure deletes rows by that column.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from tiering.model import Field
from tiering.onboarding.plan.candidates import CandidateFinding, split_words

_PEOPLE = ("user", "customer", "person", "member", "patient", "buyer", "visitor", "author", "actor", "owner", "email")
"""Words in column names that suggest a person, the likeliest first."""
_SUFFIXES = ("id", "uuid", "", "email")


def suggest_subject(
    names: Iterable[str], *, is_collection: bool, fields: Iterable[Field] = ()
) -> Iterator[CandidateFinding]:
    """Yield a suggestion for the column that most likely identifies a person, such as `user_id`, if there is one."""
    by_words = {"".join(split_words(name)): name for name in sorted(names)}
    likely_words = (person + suffix for person in _PEOPLE for suffix in _SUFFIXES)
    if name := next((by_words[words] for words in likely_words if words in by_words), None):
        keys = f"`subject: {name}`"
        if field := next((field for field in fields if field.path == name), None):
            keys = f"`subject: {field.name}`"
        elif is_collection:
            keys = f"`subject: person`, and `person: {{path: {name}, type: text}}` under `fields`"
        yield CandidateFinding(f"{name} may identify a person", f"For `tiering erase` to find their rows, add {keys}.")
