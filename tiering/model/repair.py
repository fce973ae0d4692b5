"""What a repair is asked to do, and what it has found or done."""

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


class RowState(StrEnum):
    """How a selected row of the side copy relates to today's.

    An `OVERTAKEN` row was written by somebody else after the comparison, and stays as it is.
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
    """The rows to get back.

    Attributes:
        name: a dataset or a table; with `is_collection`, a collection.
        to: a time before the mistake.
        where: selects rows by their values at that time: SQL, or a MongoDB filter in Extended JSON.
        replaces: changed rows get their earlier values too.
        columns: the only columns or top-level fields that are compared and replaced; empty for all.
        into: a new table or collection that gets the missing and changed rows instead.
        inserts_missing: missing rows return although only some columns are replaced.
        fire, suppress: names of triggers and rules, or `all` for those that neither names.
        trusts_keys: a row that has an earlier row's key is that row, whatever speaks against it.
        keep_hours: how long the side copy stays for the next try; None leaves a kept one its deadline.
        is_dry_run: nothing will be written, so no choice is needed yet.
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
        """Whether missing rows return. An UPDATE of some columns has deleted none."""
        return self.inserts_missing or not (self.replaces and self.columns)

    @property
    def chosen_states(self) -> tuple[RowState, ...]:
        """The states of the named table's rows that are to be written."""
        if not self.inserts:
            return (RowState.CHANGED,)
        return DIFFERING if self.replaces or self.into else (RowState.MISSING,)


@dataclass(frozen=True, slots=True)
class TableDifference:
    """The selected rows of one table or collection. It has no row's values, so Prefect may store it.

    Attributes:
        pending_count: the rows that have yet to be written.
        changed_columns: column → the number of changed rows that differ in it.
        refusals: cause → the number of rows that production has refused for it.
        inserted, replaced: the two kinds of written rows.
        differing: the written rows that were unlike the side copy's after the last write.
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
    """A row that differs, with the earlier and the present text of the columns that do. `today` may be empty."""

    key: str
    earlier: Mapping[str, str | None]
    today: Mapping[str, str | None]

    @classmethod
    def of(cls, key: str, earlier: Mapping[str, str | None], today: Mapping[str, str | None]) -> ExampleRow:
        """Keep only the columns that differ; all of a missing row."""
        changed = {name: text for name, text in today.items() if earlier[name] != text}
        return cls(key, {name: earlier[name] for name in changed or earlier}, changed)


@dataclass(frozen=True, slots=True)
class RepairReport:
    """The state of a repair: its plan before it writes, and its result afterwards.

    Attributes:
        restored_at: the time of the side copy. Without PITR it is that of the last backup before the requested time.
        action: what is done with the pending rows.
        phrase: what an approver has to type; empty unless rows are replaced.
        tables: parents first.
        obstacles: why nothing, or nothing more, is written; each with its remedy.
        unchecked: what the verdict does not cover. The warnings say why.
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
        """The rows that have yet to be written, in all tables."""
        return sum(table.pending_count for table in self.tables)

    @property
    def written_count(self) -> int:
        """The rows that were written, in all tables."""
        return sum(table.counts[RowState.WRITTEN] for table in self.tables)

    @property
    def problems(self) -> dict[str, str]:
        """Table, or the repair as a whole → why rows have not come back."""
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
    def verdict(self) -> str:
        """The result in a few words."""
        if self.problems:
            return "not repaired"
        verdict = "repaired" if self.written_count else "no row to repair"
        return f"{verdict} (not checked: {'; '.join(self.unchecked)})" if self.unchecked else verdict

    @property
    def proposal(self) -> str:
        """The plan in one line."""
        moment = format_time(self.restored_at, TimeStyle.SECOND)
        return f"{self.action}: {plural(self.pending_count, 'row')} as of {moment}"

    @property
    def markdown(self) -> str:
        """The plan, for the approval form."""
        lines = [f"- {markdown(str(line))}" for line in (*self.tables, *self.warnings)]
        if self.phrase:
            lines += ["", f"To approve, write: `{self.phrase}`"]
        return "\n".join([f"**{markdown(self.proposal)}**", "", *lines])

    def is_confirmed_by(self, text: str) -> bool:
        """Return whether an approver's text allows the plan."""
        return not self.phrase or text == self.phrase
