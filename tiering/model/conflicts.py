"""Error and warning texts for conflicts between new and already moved MongoDB documents.

A conflict arises when the application writes a document with the same `_id` as a document that Tiering has moved to
another tier. Moving the new document would overwrite the data of the earlier document.
"""

from __future__ import annotations

from tiering.model.text import plural

CONFLICTS_COMMAND = "tiering conflicts"


def conflict_cause(count: int) -> str:
    """Return a message that `count` documents have two versions. It omits `_id`s, which may be personal data."""
    return (
        f"Tiering found {plural(count, 'hot document')} with the _id of a different, moved document. This happens "
        "when an upsert does not find a document that was moved"
    )


def conflict_hint(dataset: str) -> str:
    """Return the hint that tells the user how to resolve conflicts between new and moved documents with the same
    `_id`.
    """
    return f"Both versions are kept. List and resolve them with `{CONFLICTS_COMMAND} {dataset}`."


def conflict_warning(dataset: str, count: int) -> str:
    """Return the warning of a run that finds hot documents which conflict with their moved versions."""
    return f"{dataset}: {conflict_cause(count)}. Reads that need such a document fail. {conflict_hint(dataset)}"
