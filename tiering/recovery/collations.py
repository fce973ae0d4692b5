"""Warn the operator after a recovery if PostgreSQL collations sort text differently on the new machine."""

from __future__ import annotations

from tiering import errors
from tiering.backup import database_urls, find_collation_changes, sources_of
from tiering.model.backup import StoreName
from tiering.settings import Settings

NOT_COMPARED = (
    "Collation versions can be compared only once PostgreSQL runs. `tiering recover --finish` and `tiering doctor` "
    "then say whether any index needs a REINDEX."
)


def describe_collation_changes(settings: Settings) -> list[str]:
    """Return a note for each changed collation of the configured databases, which have to be running."""
    notes = []
    for source in sources_of(settings, StoreName.POSTGRESQL):
        subject = f"{StoreName.POSTGRESQL}/{source}"
        for url in database_urls(settings, source):
            try:
                notes += [f"{subject}: {change}" for change in find_collation_changes(url, subject)]
            except errors.TieringError as exc:  # a recovery must not fail because of this check
                notes.append(f"{subject}: the collation versions could not be compared: {exc.cause}")
    return notes
