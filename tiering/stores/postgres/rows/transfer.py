"""The statements that take rows out of the owner's tables and return them. Functions join the caller's transaction.

One statement deletes the rows on one side and inserts them on the other, with their children. Every snapshot therefore
has each row once, and a concurrent UPDATE or DELETE either precedes the move or finds no row (decision 57).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch, fetch_value, identifier, names
from tiering.stores.postgres.rows.catalog import ForeignKey
from tiering.stores.postgres.rows.children import equal, foreign_key, hot_columns, with_ancestors
from tiering.stores.postgres.rows.obstacles import SKIP_TRIGGER


@dataclass(frozen=True, slots=True)
class TransferTable:
    """A table that a batch takes rows from, or returns them to.

    Attributes:
        table: the owner's table or, in a child's own move, its late table.
        ours: the table on the other side.
        written: those of its `columns` that an INSERT sets.
        defaults: column → SQL for the rows that left before it was added with a volatile default.
        reference: its foreign key to the member above; None for the first.
    """

    dataset: Dataset
    table: str
    ours: str
    columns: tuple[str, ...]
    written: tuple[str, ...]
    defaults: Mapping[str, str]
    reference: ForeignKey | None


def travelling(dataset: Dataset) -> tuple[Dataset, ...]:
    """List the datasets whose rows a dataset's batches move, parents first. A child's own children have left before."""
    return (dataset,) if dataset.parent else dataset.family


def read_members(
    connection: Connection, dataset: Dataset, ours: str, unknown: Collection[tuple[str, str]] = ()
) -> Iterator[TransferTable]:
    """Describe the tables of a dataset's batches. `unknown` has the dataset and name of the columns for `defaults`."""
    for one in travelling(dataset):
        late, is_first = partitions.late_partition(connection, one), one is dataset
        table = late if is_first else one.table
        generated = partitions.generated_kinds(connection, table)
        columns = tuple(name for _, name, _, _ in hot_columns(connection, one) if name in generated)
        written = tuple(name for name in columns if not generated[name])
        defaults = {
            n: text for n, text in partitions.column_defaults(connection, table).items() if (one.name, n) in unknown
        }
        reference = None if is_first else foreign_key(connection, one)
        yield TransferTable(one, table, ours if is_first else late, columns, written, defaults, reference)


def at_positions(positions: Sequence[str], alias: str = "") -> sql.Composed:
    """Return the condition for the rows with these `ctid`s."""
    array = '{"' + '","'.join(positions) + '"}' if positions else "{}"
    return sql.SQL("{} = ANY({}::tid[])").format(names(["ctid"], alias), sql.Literal(array))


def lock_free_rows(connection: Connection, members: Sequence[TransferTable], where: sql.Composable) -> sql.Composed:
    """Lock the chosen rows and their children without waiting; return the condition for those that were all free.

    Each level has its own statement, and so sees every child that was committed before its parent was locked. A cascade
    would otherwise delete a child that the move has not seen.
    """
    lock = sql.SQL("SELECT ctid FROM {} WHERE {} FOR UPDATE SKIP LOCKED").format(identifier(members[0].table), where)
    free, top = {at for (at,) in fetch(connection, lock)}, members[0].dataset.name
    for child in (member.dataset for member in members[1:]):
        busy = sql.SQL(
            """SELECT top FROM (SELECT {top}.ctid AS top, {child}.ctid FROM {joined} WHERE {chosen}
               EXCEPT SELECT * FROM (
                   SELECT {top}.ctid AS top, {child}.ctid FROM {joined} WHERE {chosen} FOR UPDATE OF {child} SKIP LOCKED
               ) locked) busy"""
        ).format(
            top=sql.Identifier(top), child=sql.Identifier(child.name), joined=with_ancestors(connection, child),
            chosen=at_positions(list(free), top),
        )  # fmt: skip
        free -= {at for (at,) in fetch(connection, busy)}
    return at_positions(list(free))


def take(connection: Connection, members: Sequence[TransferTable], where: sql.Composable, *, replaces: bool) -> int:
    """Move the chosen rows and their children to our tables, and return the number of the former.

    With `replaces`, a row takes the place of one with its key that was taken earlier. That needs a unique index.
    """
    first = members[0]
    delete = sql.SQL("{} AS (DELETE FROM {} WHERE {} RETURNING *)")
    steps = [delete.format(_step("taken", first.dataset), identifier(first.table), where)]
    for member in members[1:]:
        child, inherited = member.dataset, list(member.dataset.inherited)
        added = [sql.SQL("p.{} AS {}").format(*map(sql.Identifier, (_above(child, n), n))) for n in inherited]
        steps.append(_take_children(member, member.table, sql.SQL(", ").join([sql.SQL("c.*"), *added])))
        kept = _keep(member, [*member.columns, *inherited], replaces=True)
        steps.append(sql.SQL("{} AS ({})").format(_step("kept", child), kept))
    insert = _keep(first, first.columns, replaces=replaces)
    return execute(connection, sql.SQL("WITH {} {}").format(sql.SQL(", ").join(steps), insert))


def delete_with_children(connection: Connection, dataset: Dataset, where: sql.Composable) -> int:
    """Delete rows of a parent table and their children, whatever the foreign keys' actions. Count the former."""
    taken, (_, *children) = _step("taken", dataset), read_members(connection, dataset, "")
    steps = [sql.SQL("{} AS (DELETE FROM {} WHERE {} RETURNING *)").format(taken, identifier(dataset.table), where)]
    steps += [_take_children(member, member.table, sql.SQL("c.*")) for member in children]
    statement = sql.SQL("WITH {} SELECT count(*) FROM {}").format(sql.SQL(", ").join(steps), taken)
    return int(fetch_value(connection, statement))


def _step(kind: str, dataset: Dataset) -> sql.Identifier:
    return sql.Identifier(f"{kind} {dataset.name}")


def _above(child: Dataset, inherited: str) -> str:
    """Return the name of an inherited column in the parent's rows."""
    return inherited if child.parent and child.parent.parent else child.inherited[inherited]


def _take_children(
    member: TransferTable, table: str, returned: sql.Composable, same: Sequence[str] = ()
) -> sql.Composed:
    child, key = member.dataset, member.reference
    assert child.parent is not None
    assert key is not None
    on = equal("c", [*key.columns, *same], "p", [*key.referenced, *(_above(child, name) for name in same)])
    delete = sql.SQL("{} AS (DELETE FROM {} c USING {} p WHERE {} RETURNING {})")
    return delete.format(_step("taken", child), identifier(table), _step("taken", child.parent), on, returned)


def _keep(member: TransferTable, columns: Sequence[str], *, replaces: bool) -> sql.Composed:
    insert = (
        "INSERT INTO {0} ({1}) SELECT {1} FROM {2}" + " ON CONFLICT ({3}) DO UPDATE SET ({1}) = ROW({4})" * replaces
    )
    taken, key = _step("taken", member.dataset), names(member.dataset.key)
    return sql.SQL(insert).format(identifier(member.ours), names(columns), taken, key, names(columns, "excluded"))


def taken_from(table: str, positions: Sequence[str]) -> sql.Composed:
    """Return the `rows` for `put_back` that also removes them from one of our tables."""
    return sql.SQL("DELETE FROM {} WHERE {} RETURNING *").format(identifier(table), at_positions(positions))


def copy_back(
    connection: Connection,
    relation: sql.Composable,
    dataset: Dataset,
    sources: Mapping[str, str],
    initial: Mapping[str, str | None],
) -> int:
    """Like `adopt.return_rows`, for a dataset that moves by rows. Raises as `put_back`."""
    first, *children = read_members(connection, dataset, "")
    values: dict[str, sql.Composable] = {name: sql.Literal(text) for name, text in initial.items()}
    values |= {name: sql.Identifier(source) for name, source in sources.items()}
    listed = [
        sql.SQL("{}::{} AS {}").format(values[name], sql.SQL(pg_type), sql.Identifier(name))
        for _, name, pg_type, _ in hot_columns(connection, dataset)
        if name in values
    ]
    first = replace(first, written=tuple(name for name in first.written if name in values))
    rows = sql.SQL("SELECT {} FROM {}").format(sql.SQL(", ").join(listed), relation)
    return put_back(connection, [first, *children], rows)


def put_back(
    connection: Connection, members: Sequence[TransferTable], rows: sql.Composable, *, yields: bool = True
) -> int:
    """Insert the result of `rows` into the first member, move their children back too, and count the former.

    With `yields`, a row is left out if the table has one with its key and time, which is newer.

    Raises:
        RowsRefused: a row violates a constraint, or a trigger changed, skipped or rejected it. Roll back.
    """
    first = members[0]
    steps = [sql.SQL("{} AS ({})").format(_step("taken", first.dataset), rows), _insert(first, yields)]
    for member in members[1:]:
        steps.append(_take_children(member, member.ours, sql.SQL("c.*"), [member.dataset.time_column]))
        steps.append(_insert(member, True))
    differs = sql.SQL("EXISTS (SELECT ROW(d.*)::text FROM {} d EXCEPT ALL SELECT ROW(s.*)::text FROM {} s)")
    tests = [differs.format(_step("due", one.dataset), _step("stored", one.dataset)) for one in members]
    statement = sql.SQL("WITH {} SELECT ARRAY[{}], (SELECT count(*) FROM {})").format(
        sql.SQL(", ").join(steps), sql.SQL(", ").join(tests), _step("stored", first.dataset)
    )
    execute(connection, "SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL tiering.moving = 'on'")
    try:
        [(changed, count)] = fetch(connection, statement)
    except (psycopg2.IntegrityError, psycopg2.errors.RaiseException) as exc:
        # The detail quotes values. It would reach the ledger and the logs, where no erasure can follow it.
        is_shown = exc.diag.constraint_name and not any(one.dataset.subject for one in members)
        cause = ": ".join(filter(None, (exc.diag.message_primary, exc.diag.message_detail if is_shown else "")))
        hint = "Change the row that has the value now, restore the row that is referred to, or relax the constraint."
        raise errors.RowsRefused("return rows to", first.table, cause.removesuffix("."), hint) from None
    if any(changed):
        table = members[changed.index(True)].table
        cause = f"a trigger changes or skips rows that are inserted: {_insert_triggers(connection, table)}"
        raise errors.RowsRefused("return rows to", table, cause, f"Give the trigger the clause `{SKIP_TRIGGER}`.")
    return int(count)


def _insert(member: TransferTable, yields: bool) -> sql.Composed:
    dataset = member.dataset
    identity = [
        *(n for n in dataset.key if n in member.columns),
        *(member.reference.columns if member.reference else ()),
    ]
    values = [
        sql.SQL("coalesce({0}, {1}) AS {0}").format(sql.Identifier(name), sql.SQL(member.defaults[name]))
        if name in member.defaults
        else sql.Identifier(name)
        for name in member.written
    ]
    # OFFSET 0 keeps it an index lookup per row. A join might read the whole table for each batch.
    return sql.SQL(
        """{due} AS (SELECT {values} FROM {taken} t
                     WHERE NOT EXISTS (SELECT FROM {table} o WHERE {yields} AND {same} OFFSET 0)),
           {stored} AS (INSERT INTO {table} ({written}) OVERRIDING SYSTEM VALUE TABLE {due} RETURNING {written})"""
    ).format(
        **{kind: _step(kind, dataset) for kind in ("taken", "due", "stored")},
        values=sql.SQL(", ").join(values), table=identifier(member.table), written=names(member.written),
        yields=sql.Literal(yields), same=equal("o", identity, "t"),
    )  # fmt: skip


def _insert_triggers(connection: Connection, table: str) -> str:
    statement = "SELECT string_agg(tgname, ', ') FROM pg_trigger WHERE tgrelid = %s::regclass AND tgtype & 7 = 7"
    return str(fetch_value(connection, statement, (partitions.regclass(table),)) or "one of a partition")
