"""Check the hot table's unique indexes when new rows are merged with moved rows, which the indexes no longer cover."""

from __future__ import annotations

from collections.abc import Callable

from tiering import errors
from tiering.lifecycle.move_context import MoveContext
from tiering.model.text import plural
from tiering.stores.postgres.rows.transfer import same_row_hint
from tiering.stores.postgres.unique_indexes import UniqueIndex, count_repeated_values, list_unguarded_indexes


def require_unique_values(context: MoveContext, count_conflicts: Callable[[UniqueIndex], int]) -> None:
    """Raise DuplicateRows if merging new rows into a moved time range would violate a unique index of the hot table.

    `count_conflicts` counts the index values that the new rows share with the older rows that they do not replace. A
    forced merge is not checked.
    """
    if context.record.forced_because:
        return
    subject = str(context.unit)
    with context.stores.hot.transaction("check", subject, read_only=True) as connection:
        indexes = list_unguarded_indexes(connection, context.dataset)
        # Late rows leave an ordinary table in batches, so the index has not seen all of them together.
        late_counts = {index: count_repeated_values(connection, index, context.record.source) for index in indexes}
    for index, late_count in late_counts.items():
        if count := count_conflicts(index) or late_count:
            cause = (
                f"newly written rows repeat {plural(count, 'value')} of the unique index {index.name} that moved rows "
                "already use"
            )
            repair = "Delete"
            if set(index.parts) == set(context.dataset.table_key):
                repair = f"{same_row_hint(context.dataset)} Then run `tiering release {context.unit.name}`. "
                repair += "Otherwise, delete"
            hint = (
                f"To see examples, run `tiering fsck --deep`. {repair} one row of each pair with `tiering delete "
                f"{context.dataset.name} --where CONDITION`. A condition on the repeated value alone would delete "
                f"both rows. To keep both rows instead, run `tiering release {context.unit.name} --force --reason "
                "TEXT`. See docs/runbooks/quarantine.md."
            )
            raise errors.DuplicateRows("merge", subject, cause, hint)
