"""Decide in which order a repair writes tables, which of their columns it can use, and which triggers fire."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from tiering import errors
from tiering.model.repair import ALL_TRIGGERS, RepairRequest, RowState
from tiering.model.triggers import find_stamped_column

COPY_HINT = "Copy the rows to a new table with `--into`, and put them back with SQL."
TRIGGER_HINT = (
    "To restore the rows without triggers, add `--suppress all`. To run the triggers, add `--fire all`. Both "
    "options also accept a trigger's name. To copy the rows to a new table instead, use `--into`. See "
    "docs/reference/backups.md#triggers-and-rules."
)
_TABLE_NAME = r'(?:\S+\.)?("[^"]+"|\w+)'
_UPDATES = re.compile(
    rf"""\b update \s+ (?:only\s+)? {_TABLE_NAME} \s+ (?:as\s+)? (?:\w+\s+)? set \b
       | \b (?:insert|merge) \s+ into \s+ {_TABLE_NAME} [^;]* \b update \s+ set \b""",
    re.IGNORECASE | re.VERBOSE,
)
_RUNS_OTHER_CODE = re.compile(r"\b(?:execute|call|perform(?!\s+pg_notify\b))\b", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class TableColumn:
    """A column of a table that is being repaired.

    An UPDATE cannot set a generated column (`is_generated`), or an identity column that is GENERATED ALWAYS
    (`is_identity`).
    """

    name: str
    pg_type: str
    is_generated: bool
    is_identity: bool


@dataclass(frozen=True, slots=True)
class TableShape:
    """The columns that a repair uses to identify, compare and copy the rows of one table.

    Attributes:
        columns: The columns that the table has, with the same type, both in the backup and in production.
        key: The columns that identify a row. It is empty if the table has no usable key.
        compared: The names of the columns that are compared to decide whether a row has changed.
        is_narrowed: Whether only the columns that the user has requested are compared.
    """

    name: str
    columns: Sequence[TableColumn]
    key: Sequence[str]
    compared: Sequence[str]
    is_narrowed: bool = False


def plan_shape(
    table: str, earlier: Sequence[TableColumn], today: Sequence[TableColumn], key: Sequence[str], only: Collection[str]
) -> TableShape:
    """Match a table's columns in the backup (`earlier`) with its columns in production (`today`).

    Raises BadArgument if one of the columns in `only` cannot be compared.
    """
    earlier_types = {column.name: column.pg_type for column in earlier}
    columns = [column for column in today if earlier_types.get(column.name) == column.pg_type]
    settable = [column.name for column in columns if not (column.is_generated or column.is_identity)]
    compared = [name for name in settable if name not in key]
    if unknown := [name for name in only if name not in compared]:
        cause = f"the column {unknown[0]} cannot be compared between the backup and today's table"
        raise errors.BadArgument("repair", table, cause, f"Choose among these columns: {', '.join(compared)}.")
    if only:
        compared = [name for name in compared if name in only]
    has_key = {column.name for column in columns}.issuperset(key)
    return TableShape(table, columns, key if has_key else (), compared, bool(only))


def check_columns(table: str, earlier: Sequence[TableColumn], today: Sequence[TableColumn]) -> list[str]:
    """Return warnings about added or dropped columns. Raise SchemaMismatch if values might need a conversion."""
    earlier_types = {column.name: column.pg_type for column in earlier}
    types = {column.name: column.pg_type for column in today}
    retyped = ", ".join(name for name in types if earlier_types.get(name, types[name]) != types[name])
    added = ", ".join(name for name in types if name not in earlier_types)
    dropped = ", ".join(name for name in earlier_types if name not in types)
    if retyped:
        raise errors.SchemaMismatch(
            "repair", table, f"the type of {retyped} has changed since the time that you chose", COPY_HINT
        )
    if added and dropped:
        raise errors.SchemaMismatch(
            "repair",
            table,
            f"the column {dropped} may have been renamed to {added} since the time that you chose",
            COPY_HINT,
        )
    if added:
        return [f"Missing rows of {table} get the defaults of its new columns: {added}."]
    if dropped:
        return [f"{table} has lost columns, whose values are not restored: {dropped}."]
    return []


def find_reachable(neighbors: Mapping[str, Collection[str]], start: str) -> set[str]:
    """Return the tables that are reachable from `start` through `neighbors`, including `start`."""
    reached = {start}
    pending = [start]
    while pending:
        new_tables = set(neighbors.get(pending.pop(), ())) - reached
        reached |= new_tables
        pending += new_tables
    return reached


def order_components(parents: Mapping[str, Collection[str]]) -> list[list[str]]:
    """Sort tables into groups, parents first. Tables in a foreign key cycle share a group.

    `parents` maps each table to the tables that it refers to.
    """
    by_ancestors: dict[frozenset[str], list[str]] = {}
    for table in parents:
        by_ancestors.setdefault(frozenset(find_reachable(parents, table)), []).append(table)
    # The tables of a cycle have the same ancestors, and any other child has more than its parent.
    return [by_ancestors[ancestors] for ancestors in sorted(by_ancestors, key=len)]


@dataclass(frozen=True, slots=True)
class Trigger:
    """A trigger or rule on a table that is being repaired.

    Attributes:
        relation: The table or partition on which the trigger is defined.
        columns: The columns in the trigger's `UPDATE OF` clause.
        source: The body of the trigger's function, or the rule's definition.
        skips_moves: Whether the trigger has a WHEN clause that skips it while the setting `tiering.moving` is on.
    """

    table: str
    relation: str
    kind: str
    name: str
    on_insert: bool
    on_update: bool
    on_delete: bool
    columns: Sequence[str]
    source: str
    is_always_enabled: bool
    skips_moves: bool
    may_disable: bool

    def __str__(self) -> str:
        text = f"{self.kind} {self.name} on {self.table}"
        return f"{text} (it sets {self.stamped_column})" if self.stamped_column else text

    @property
    def stamped_column(self) -> str:
        """The column that the trigger sets to the current time, if that is all it does; otherwise empty."""
        return find_stamped_column(self.source)

    @property
    def updated_tables(self) -> set[str]:
        """The tables that the trigger updates, without their schemas, as far as its own source code shows."""
        return {_fold_name(updated or merged) for updated, merged in _UPDATES.findall(self.source)}

    @property
    def runs_other_code(self) -> bool:
        """Whether the trigger runs dynamic SQL or calls a routine, so its source does not show what it writes."""
        return _RUNS_OTHER_CODE.search(self.source) is not None

    def reacts_to(self, state: RowState, shape: TableShape) -> bool:
        """Return whether this trigger fires when a missing row is inserted or a changed row is updated.

        `state` says which of the two is meant.
        """
        if state is RowState.MISSING:
            return self.on_insert
        updated = {*shape.compared, *(column.name for column in shape.columns if column.is_generated)}
        return self.on_update and not (self.columns and updated.isdisjoint(self.columns))

    def find_assigned_columns(self, shape: TableShape) -> list[str]:
        """List the compared columns of a table that this trigger assigns, as far as its own source code shows."""
        table = re.escape(shape.name.partition(".")[2])
        update = rf'\bupdate\s+(?:only\s+)?(?:\S+\.)?"?{table}"?\s[^;]*?\bset\b([^;]*?)(?:\bwhere\b|;)'
        assignments = ",".join(re.findall(update, self.source, re.IGNORECASE))
        names = {name.lower() for name in re.findall(r'(?:^|,)\s*"?(\w+)"?\s*=', assignments)}
        return [name for name in shape.compared if name.lower() in names]


@dataclass(frozen=True, slots=True)
class TriggerChoice:
    """The application's triggers that a repair fires, those that it suppresses, and those still undecided.

    A trigger that is known to be harmless may be in none of the lists.
    """

    fired: list[Trigger] = field(default_factory=list)
    suppressed: list[Trigger] = field(default_factory=list)
    undecided: list[Trigger] = field(default_factory=list)

    @property
    def disabled(self) -> list[Trigger]:
        """The triggers that the repair must explicitly disable, which requires a lock on their table.

        Some triggers can be suppressed without a lock, because they do nothing while the session setting
        `tiering.moving` is on. The repair uses that setting only if no trigger is meant to fire. Otherwise, all
        suppressed triggers must be disabled.
        """
        return [trigger for trigger in self.suppressed if self.fired or not trigger.skips_moves]


def choose_triggers(
    request: RepairRequest, triggers: Iterable[Trigger], dropped_tables: Collection[str] = ()
) -> TriggerChoice:
    """Classify triggers as fired, suppressed or undecided, according to `--fire` and `--suppress`.

    The triggers of dropped tables are suppressed by default, because DROP did not fire them either.
    """
    choice = TriggerChoice()
    for trigger in triggers:
        name = trigger.name if trigger.name in (*request.fire, *request.suppress) else ALL_TRIGGERS
        # Setting `updated_at` is part of an update of other columns.
        stamps_other_column = request.columns and trigger.stamped_column not in ("", *request.columns)
        is_harmless = stamps_other_column and not (request.inserts and trigger.on_insert)
        if name in request.fire:
            choice.fired.append(trigger)
        elif name in request.suppress or trigger.table in dropped_tables:
            choice.suppressed.append(trigger)
        elif not is_harmless:
            choice.undecided.append(trigger)
    return choice


def describe_triggers(triggers: Iterable[Trigger]) -> str:
    """Join the triggers' names for a message. A trigger on several partitions of a table appears once."""
    return ", ".join(dict.fromkeys(map(str, triggers)))


def _fold_name(name: str) -> str:
    return name.strip('"') if name.startswith('"') else name.lower()
