"""Error and warning texts for conflicts between new and already moved MongoDB documents.

A conflict arises when the application writes a document with the same `_id` as a document that Tiering has moved to
another tier. Moving the new document would overwrite the data of the earlier document.
"""

from __future__ import annotations

from tiering.model.text import plural

CONFLICTS_COMMAND = "tiering conflicts"


def conflict_cause(count: int) -> str:
    """Return a message that `count` documents would overwrite moved versions. It omits `_id`s, which may be personal
    data.
    """
    return (
        f"{plural(count, 'hot document')} would replace a moved version with the same _id and lose its data. This "
        "happens when an upsert does not find a document that was moved"
    )


def conflict_hint(dataset: str) -> str:
    """Return the hint that tells the user how to resolve conflicts between new and moved documents with the same
    `_id`.
    """
    return f"Both versions are kept. List and resolve them with `{CONFLICTS_COMMAND} {dataset}`."


def conflict_warning(dataset: str, count: int) -> str:
    """Return the warning for a query that finds documents in the hot tier which conflict with their moved versions."""
    return f"{dataset}: {conflict_cause(count)}. Reads see only the hot version. {conflict_hint(dataset)}"
