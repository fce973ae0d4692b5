"""Decide what `tiering update` does about the table's triggers and rules, according to `--fire` and `--suppress`.

No trigger runs during an update, because moved rows are no longer in the table that has the trigger. One kind of
trigger can be imitated: a trigger that only sets a column such as `updated_at` to the current time. The update then
sets that column itself, in every tier, and saves its old values for an undo.

The functions run in the caller's transaction.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Unit
from tiering.model.repair import ALL_TRIGGERS
from tiering.model.triggers import find_stamped_column
from tiering.policy.inventory import SKIP_TRIGGER
from tiering.stores.postgres import partitions
from tiering.stores.postgres.catalog_sql import TREE
from tiering.stores.postgres.connection import execute, execute_format, fetch
from tiering.stores.postgres.late_guard import TRIGGER_PREFIX

# The bits of tgtype are 1 for FOR EACH ROW, 2 for BEFORE and 16 for UPDATE. PostgreSQL 14 calls an inherited trigger
# internal. The source is selected only if the trigger fires before the update of every row of the table.
_TRIGGERS = f"""{TREE}, changed AS (SELECT attrelid, attnum FROM pg_attribute
                                    WHERE attrelid IN (TABLE tree) AND attname = ANY(%(names)s::name[])),
    found AS (
        SELECT tgrelid, 'trigger' AS kind, tgname, tgenabled,
               pg_get_triggerdef(t.oid) ~ %(clause)s AS skips_moves,
               tgtype & 3 = 3 AND tgrelid = to_regclass(%(table)s) AS is_before_each_row, tgqual IS NULL AS is_plain,
               CASE WHEN proname = 'moddatetime' AND prosrc = 'moddatetime' THEN
                   format('BEGIN NEW."%%s" := now(); RETURN NEW; END', split_part(encode(tgargs, 'escape'), '\\000', 1))
               ELSE prosrc END AS source
        FROM pg_trigger t JOIN pg_proc p ON p.oid = tgfoid LEFT JOIN pg_constraint k ON k.oid = tgconstraint
        WHERE tgrelid IN (TABLE tree) AND tgtype & 16 <> 0 AND coalesce(contype, 't') = 't'
          AND (NOT tgisinternal OR tgparentid <> 0) AND NOT starts_with(tgname, %(prefix)s)
          AND proname <> 'refuse_sealed_write' AND pronamespace::regnamespace::text !~ '^_timescaledb'
          AND (tgattr = '' OR EXISTS (SELECT FROM changed WHERE attrelid = tgrelid AND attnum = ANY(tgattr)))
        UNION ALL
        SELECT ev_class, 'rule', rulename, ev_enabled, false, false, false, ''
        FROM pg_rewrite WHERE ev_class = to_regclass(%(table)s) AND ev_type = '2')
    SELECT nspname || '.' || relname, kind, tgname, tgenabled = 'A', skips_moves,
           pg_has_role(relowner, 'USAGE') AND NOT starts_with(nspname, '_timescaledb'),
           CASE WHEN is_before_each_row AND (is_plain OR skips_moves) THEN source ELSE '' END
    FROM found JOIN pg_class c ON c.oid = tgrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE tgenabled IN ('O', 'A') ORDER BY c.oid <> to_regclass(%(table)s), c.oid, tgname"""
_ONLY_MOVING_CLAUSE = r"WHEN \(\(current_setting\('tiering\.moving'::text, true\) IS DISTINCT FROM 'on'::text\)\) EXEC"


@dataclass(frozen=True, slots=True)
class TriggerChoice:
    """The trigger names that the user passed to `--fire` and `--suppress`. `ALL_TRIGGERS` stands for all other
    triggers.
    """

    fire: tuple[str, ...] = ()
    suppress: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class UpdateTrigger:
    """A trigger or rule that an UPDATE would fire on a table or on one of its partitions.

    Attributes:
        skips_moves: Whether the trigger has a WHEN clause that lets Tiering turn it off with the setting
            `tiering.moving`.
        stamped_column: The column that the trigger sets to the current time, if that is all it does.
    """

    relation: str
    kind: str
    name: str
    is_always_enabled: bool
    skips_moves: bool
    may_disable: bool
    stamped_column: str


def list_triggers(connection: Connection, table: str, names: Collection[str]) -> list[UpdateTrigger]:
    """List the enabled triggers and rules that an UPDATE of these columns fires, those of the table itself first."""
    arguments = {
        "table": partitions.regclass(table),
        "names": list(names),
        "prefix": TRIGGER_PREFIX,
        "clause": _ONLY_MOVING_CLAUSE,
    }
    triggers = []
    for relation, kind, name, is_always, skips_moves, may_disable, source in fetch(connection, _TRIGGERS, arguments):
        stamped_column = find_stamped_column(source)
        triggers.append(UpdateTrigger(relation, kind, name, is_always, skips_moves, may_disable, stamped_column))
    return triggers


def choose_stamped_columns(dataset: Dataset, triggers: Sequence[UpdateTrigger], choice: TriggerChoice) -> list[str]:
    """Return the columns that the update must set to the current time, to imitate the triggers named in `--fire`.

    Raises:
        BadArgument: A trigger is named in both `--fire` and `--suppress`.
        Unsupported: A trigger is named in neither option, or cannot be imitated.
    """
    for name in sorted({*choice.fire} & {*choice.suppress}):
        raise errors.BadArgument(
            "update", dataset.name, f"--fire and --suppress both specify {name}", "Remove one of the two options."
        )
    first_by_name: dict[str, UpdateTrigger] = {}
    for trigger in triggers:
        first_by_name.setdefault(trigger.name, trigger)  # a partition repeats the triggers of its table
    columns = []
    for trigger in first_by_name.values():
        name = trigger.name if trigger.name in (*choice.fire, *choice.suppress) else ALL_TRIGGERS
        if name in choice.fire and trigger.stamped_column:
            columns.append(trigger.stamped_column)
        elif name not in choice.suppress:
            cause = f"the {trigger.kind} {trigger.name} cannot run for rows that have moved"
            raise errors.Unsupported("update", dataset.name, cause, _describe_choices(dataset, trigger))
    return columns


def _describe_choices(dataset: Dataset, trigger: UpdateTrigger) -> str:
    name = shlex.quote(trigger.name)
    if column := trigger.stamped_column:
        return (
            f"The trigger only sets {column} to the current time. Add `--fire {name}` to set {column} in every "
            f"updated row, or `--suppress {name}` to leave {column} as it is."
        )
    return (
        f"Add `--suppress {name}` to update the rows without the {trigger.kind}. If the {trigger.kind} has to run, "
        f"{describe_plain_update(dataset)}"
    )


def describe_plain_update(dataset: Dataset) -> str:
    """Return the end of a hint sentence that explains how to move rows back and update them with plain SQL."""
    name = dataset.root.name
    return (
        f"bring the rows back with `tiering untier {name}`, change them with an SQL UPDATE, and then run "
        f"`tiering untier {name} --resume-tiering`. To bring back only a time range, see "
        "docs/reference/changes.md#updating-rows."
    )


def require_suppressible(dataset: Dataset, triggers: Sequence[UpdateTrigger]) -> None:
    """Raise Unsupported if Tiering has no way to keep one of these triggers from firing, for example for lack of
    privileges.
    """
    for trigger in triggers:
        if not (trigger.skips_moves or trigger.may_disable):
            cause = f"Tiering's role cannot disable the {trigger.kind} {trigger.name} on {trigger.relation}"
            hint = (
                f"Only the table's owner can disable a trigger, and nobody can on a hypertable. Add `{SKIP_TRIGGER}` "
                "to the trigger, so that it ignores Tiering's changes."
            )
            raise errors.Unsupported("update", dataset.name, cause, hint)


@contextmanager
def suppress_triggers(
    connection: Connection, dataset: Dataset, unit: Unit, names: Collection[str], chosen_names: Collection[str]
) -> Iterator[None]:
    """Disable the chosen triggers within the block, while the columns `names` of one time range's rows are updated.

    Other sessions never see the triggers disabled, but their writes to the table wait for the commit. After an error,
    the caller must roll back.
    """
    if not chosen_names:
        yield
        return
    other_partitions = set()
    for part in partitions.list_partitions(connection, dataset, partitions.hot_parent(dataset)):
        if part.is_bounded and part.begin and part.end and (part.end <= unit.begin or unit.end <= part.begin):
            other_partitions.add(part.name)
    disabled = []
    for trigger in list_triggers(connection, dataset.hot_table, names):
        if trigger.name in chosen_names and not trigger.skips_moves and trigger.relation not in other_partitions:
            disabled.append(trigger)
    execute(connection, "SET LOCAL tiering.moving = 'on'")
    for trigger in disabled:
        _alter_trigger(connection, trigger, "DISABLE")
    yield
    execute(connection, "SET CONSTRAINTS ALL IMMEDIATE")  # pending checks forbid enabling a trigger
    for trigger in disabled:
        _alter_trigger(connection, trigger, "ENABLE ALWAYS" if trigger.is_always_enabled else "ENABLE")


def _alter_trigger(connection: Connection, trigger: UpdateTrigger, action: str) -> None:
    words = sql.SQL(f"{action} {trigger.kind}")
    execute_format(connection, "ALTER TABLE ONLY {} {} {}", trigger.relation, words, sql.Identifier(trigger.name))
