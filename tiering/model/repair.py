"""The options and reports of `tiering repair`, which recovers rows that were deleted or changed by mistake.

A repair restores a backup from before the mistake to a separate server (the *side copy*), and compares that server with
production.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum

from tiering.model.text import TimeStyle, format_time, markdown, plural

EXAMPLE_ROWS = 5
NAMED_ROWS_MAX = 100
KEEP_HOURS_MAX = 24
ALL_TRIGGERS = "all"

TRIGGER_EFFECTS = "what triggers have done to other rows"


class RowState(StrEnum):
    """How a row in a restored backup compares with the same row in production.

    `OVERTAKEN` means that someone else wrote the row after the comparison, so the repair does not change it.
    """

    EQUAL = "equal"
    MISSING = "missing"
    CHANGED = "changed"
    ERASED = "erased"
    EXPIRED = "expired"
    WRITTEN = "written"
    OVERTAKEN = "overtaken"


DIFFERING = (RowState.MISSING, RowState.CHANGED)


@dataclass(frozen=True, slots=True)
class RepairRequest:
    """The options of `tiering repair`: which rows to recover from a backup, from what time, and how to write them.

    Attributes:
        name: The dataset or table to repair, or the collection if `is_collection` is set.
        to: A time before the mistake.
        where: A condition on the rows' values at that time, as SQL or as a MongoDB filter in Extended JSON.
        replaces: Whether changed rows get their earlier values back too.
        columns: The columns or top-level fields to compare and replace. Empty means all.
        into: A new table or collection to write the missing and changed rows to, instead of the original.
        inserts_missing: Whether missing rows are inserted even though only some columns are replaced.
        fire, suppress: The triggers and rules to run or to skip. `all` stands for those that are in neither list.
        trusts_keys: Whether rows with the same key always count as the same row, even if the key seems to be reused.
        keep_hours: How long to keep the restored server for another attempt. None leaves an existing deadline
            unchanged.
        is_dry_run: Whether nothing will be written, so that choices about writing are not required yet.
    """

    name: str
    to: datetime
    where: str = ""
    replaces: bool = False
    columns: tuple[str, ...] = ()
    into: str = ""
    is_collection: bool = False
    reason: str = ""
    inserts_missing: bool = False
    fire: tuple[str, ...] = ()
    suppress: tuple[str, ...] = ()
    trusts_keys: bool = False
    keep_hours: float | None = None
    is_dry_run: bool = False

    @property
    def inserts(self) -> bool:
        """Whether the repair inserts the rows that are missing from production.

        Missing rows are normally inserted. The exception is a repair that replaces only some columns: such a repair
        undoes an UPDATE, which deleted no rows, so it inserts rows only if `inserts_missing` is set.
        """
        return self.inserts_missing or not (self.replaces and self.columns)

    @property
    def chosen_states(self) -> tuple[RowState, ...]:
        """The row states (missing, changed or both) that the repair writes for the requested table."""
        if not self.inserts:
            return (RowState.CHANGED,)
        return DIFFERING if self.replaces or self.into else (RowState.MISSING,)


@dataclass(frozen=True, slots=True)
class TableDifference:
    """Counts of how the selected rows of a table or collection differ between a restored backup and production.

    This object contains no row values, so Prefect may store it.

    Attributes:
        pending_count: The number of rows that still have to be written.
        changed_columns: For each column, the number of rows in which it differs.
        refusals: For each error, the number of rows that production rejected with it.
        inserted, replaced: The numbers of rows that the repair has inserted and overwritten.
        differing: The number of written rows that still differed from the backup afterwards.
    """

    table: str
    counts: Mapping[RowState, int]
    pending_count: int
    changed_columns: Mapping[str, int] = field(default_factory=dict)
    refusals: Mapping[str, int] = field(default_factory=dict)
    inserted: int = 0
    replaced: int = 0
    differing: int = 0

    def __str__(self) -> str:
        counts = ", ".join(f"{count:,} {state}" for state, count in self.counts.items() if count)
        text = f"{self.table}: {counts or 'no rows selected'}"
        if self.changed_columns:
            text += f"; the changes are in {', '.join(self.changed_columns)}"
        return text


@dataclass(frozen=True, slots=True)
class ExampleRow:
    """An example of a row that differs between a backup and production, with the old and current values as text.

    `today` is empty if the row is missing from production.
    """

    key: str
    earlier: Mapping[str, str | None]
    today: Mapping[str, str | None]

    @classmethod
    def of(cls, key: str, earlier: Mapping[str, str | None], today: Mapping[str, str | None]) -> ExampleRow:
        """Build an example from the columns that differ, or from all columns if the row is missing."""
        changed = {name: text for name, text in today.items() if earlier[name] != text}
        return cls(key, {name: earlier[name] for name in changed or earlier}, changed)


@dataclass(frozen=True, slots=True)
class RepairReport:
    """The report of `tiering repair`. It describes the plan before any rows are written, and the result afterwards.

    Attributes:
        restored_at: The time that the backup was restored to. Without PITR, this is the time of the last backup before
            the requested time.
        action: A description of what will be done with the differing rows.
        phrase: The text that the approver must type. Empty unless rows are overwritten.
        tables: The differences in each table, with parent tables first.
        obstacles: The reasons why writing cannot start or continue, each with its remedy.
        unchecked: What the repair could not check. The warnings say why.
    """

    restored_at: datetime
    action: str
    phrase: str
    tables: Sequence[TableDifference]
    warnings: Sequence[str]
    obstacles: Sequence[str] = ()
    unchecked: Sequence[str] = ()

    @property
    def pending_count(self) -> int:
        """The number of rows that have yet to be written, in all tables."""
        return sum(table.pending_count for table in self.tables)

    @property
    def written_count(self) -> int:
        """The number of rows that were written, in all tables."""
        return sum(table.counts[RowState.WRITTEN] for table in self.tables)

    @property
    def problems(self) -> dict[str, str]:
        """The reasons why rows were not repaired, keyed by table or by a label for the whole repair."""
        problems = {}
        if self.obstacles:
            problems["stopped" if self.written_count else "nothing was written"] = " ".join(self.obstacles)
        for table in self.tables:
            texts = []
            if causes := [f"{plural(count, 'row')} refused: {cause}" for cause, count in table.refusals.items()]:
                texts.append(f"{'; '.join(causes)}. Remove the cause, and repeat the repair.")
            if table.differing:
                texts.append(
                    f"{plural(table.differing, 'written row differs', 'written rows differ')} from the side copy "
                    "again, by a trigger or the application. Repeat the repair with --dry-run to see how."
                )
            if texts:
                problems[table.table] = " ".join(texts)
        return problems

    @property
    def omissions(self) -> dict[str, str]:
        """The rows that may need a repair too, but were not compared, in the form of `problems`."""
        names = [text for text in self.unchecked if text != TRIGGER_EFFECTS]
        return {"not checked": "; ".join(names)} if names else {}

    @property
    def verdict(self) -> str:
        """The result of the repair in a few words, such as "repaired" or "no row to repair"."""
        if self.problems:
            return "not repaired"
        verdict = "repaired" if self.written_count else "no row to repair"
        return f"{verdict} (not checked: {'; '.join(self.unchecked)})" if self.unchecked else verdict

    @property
    def proposal(self) -> str:
        """A one-line summary of what the repair will do, with the number of rows and the time they are restored
        from.
        """
        moment = format_time(self.restored_at, TimeStyle.SECOND)
        return f"{self.action}: {plural(self.pending_count, 'row')} as of {moment}"

    @property
    def markdown(self) -> str:
        """The repair plan as Markdown, for the approval form."""
        lines = [f"- {markdown(str(line))}" for line in (*self.tables, *self.warnings)]
        if self.phrase:
            lines += ["", f"To approve, write: `{self.phrase}`"]
        return "\n".join([f"**{markdown(self.proposal)}**", "", *lines])

    def is_confirmed_by(self, text: str) -> bool:
        """Return whether the approver typed the required confirmation phrase, or no phrase is required."""
        return not self.phrase or text == self.phrase
