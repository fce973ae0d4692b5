"""The SQL statements that move batches of rows out of the application's tables, and back into them.

A single statement deletes the rows and their child rows on one side, and inserts them on the other. Every snapshot
therefore contains each row exactly once. A concurrent UPDATE or DELETE either happens before the move or finds no row.
See design decision 57 in `docs/decisions/`. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.policy.inventory import SKIP_TRIGGER
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, fetch, fetch_value, identifier
from tiering.stores.postgres.moved_keys.index import AGE, KeyRecorder
from tiering.stores.postgres.owner_triggers import without_insert_triggers
from tiering.stores.postgres.rows.casts import ColumnCast, find_casts
from tiering.stores.postgres.rows.catalog import ForeignKey
from tiering.stores.postgres.rows.children import columns_equal, foreign_key, hot_columns, join_ancestors
from tiering.stores.postgres.time_settings import database_times

REFUSAL_HINT = (
    "Relax the constraint, restore the missing referenced row, or change the row that now uses the same unique value."
)


@dataclass(frozen=True, slots=True)
class TransferTable:
    """One of the tables that a move takes rows from, or returns rows to, in batches.

    Attributes:
        table: The application's table. In a child dataset's own move, this is the table in which its rows are waiting.
        holding_table: The table that holds the rows after they have left `table`.
        written: The subset of `columns` that an INSERT sets, which excludes generated columns.
        defaults: The default expression of each column that was added with a volatile default after the rows left.
        reference: The foreign key to the parent table, or None for the topmost table.
        casts: The cast for each column whose type differs between `holding_table` and `table`.
        recorder: Adds the keys of the rows that leave to the index of moved keys.
        has_xmin: Whether a DELETE can return the system column `xmin`, which it cannot from a compressed chunk.
    """

    dataset: Dataset
    table: str
    holding_table: str
    columns: tuple[str, ...]
    written: tuple[str, ...]
    defaults: Mapping[str, str]
    reference: ForeignKey | None
    casts: Mapping[str, ColumnCast]
    recorder: KeyRecorder | None = None
    has_xmin: bool = True


def same_row_hint(dataset: Dataset) -> str:
    """Return the advice for two versions of a row that have the same key, but different times. It loses no row."""
    update = f"UPDATE {partitions.regclass(dataset.hot_table)} SET {partitions.quote_name(dataset.time_column)}"
    return (
        "If your table has a newer version of the same row, with another time, give it the older version's exact time: "
        f"`{update} = 'OLD_TIME' WHERE CONDITION`. It then replaces the older version, and keeps any child rows."
    )


def datasets_in_batch(dataset: Dataset) -> tuple[Dataset, ...]:
    """List the datasets whose rows move together when this dataset's rows are moved in batches, parents first.

    For a child dataset, this is only the dataset itself, because its children's rows were already taken out.
    """
    return (dataset,) if dataset.parent else dataset.family


def read_members(
    connection: Connection, dataset: Dataset, root_holding_table: str, unknown: Collection[tuple[str, str]] = ()
) -> Iterator[TransferTable]:
    """Yield a description of each table that is changed when a dataset's rows are moved in batches, parents first.

    `unknown` lists the (dataset name, column name) pairs whose missing values are filled in from the column's default.
    """
    for member in datasets_in_batch(dataset):
        late_table = partitions.late_partition(connection, member)
        is_first = member is dataset
        table = late_table if is_first else member.table
        generated = partitions.generated_kinds(connection, table)
        columns = tuple(name for _, name, _, _ in hot_columns(connection, member) if name in generated)
        written = tuple(name for name in columns if not generated[name])
        all_defaults = partitions.column_defaults(connection, table)
        defaults = {name: text for name, text in all_defaults.items() if (member.name, name) in unknown}
        reference = None if is_first else foreign_key(connection, member)
        holding_table = root_holding_table if is_first else late_table
        casts = find_casts(connection, holding_table, table) if holding_table else {}
        yield TransferTable(member, table, holding_table, columns, written, defaults, reference, casts)


def ctid_condition(positions: Sequence[str], alias: str = "") -> sql.Composed:
    """Return the condition for the rows with these `ctid`s."""
    array = '{"' + '","'.join(positions) + '"}' if positions else "{}"
    return sql.SQL("{} = ANY({}::tid[])").format(column_list(["ctid"], alias), sql.Literal(array))


def lock_free_rows(connection: Connection, members: Sequence[TransferTable], where: sql.Composable) -> sql.Composed:
    """Lock the rows that match `where` and their child rows, skipping rows that another transaction has locked.

    Return an SQL condition that selects the rows which were locked together with all their child rows.

    Each table is locked by its own statement, parents first. A statement therefore sees every child row that was
    committed before its parent row was locked. Otherwise a cascading delete could remove a child row that the move has
    not seen.
    """
    lock = sql.SQL("SELECT ctid FROM {} WHERE {} FOR UPDATE SKIP LOCKED").format(identifier(members[0].table), where)
    free_ctids = {ctid for (ctid,) in fetch(connection, lock)}
    top = members[0].dataset.name
    for child in (member.dataset for member in members[1:]):
        busy_query = sql.SQL(
            """SELECT top FROM (SELECT {top}.ctid AS top, {child}.ctid FROM {joined} WHERE {chosen}
               EXCEPT SELECT * FROM (
                   SELECT {top}.ctid AS top, {child}.ctid FROM {joined} WHERE {chosen} FOR UPDATE OF {child} SKIP LOCKED
               ) locked) busy"""
        ).format(
            top=sql.Identifier(top), child=sql.Identifier(child.name), joined=join_ancestors(connection, child),
            chosen=ctid_condition(list(free_ctids), top),
        )  # fmt: skip
        free_ctids -= {ctid for (ctid,) in fetch(connection, busy_query)}
    return ctid_condition(list(free_ctids))


def move_rows_out(
    connection: Connection, members: Sequence[TransferTable], where: sql.Composable, *, replaces: bool
) -> int:
    """Move the rows that match `where`, and their child rows, from the application's tables to Tiering's holding
    tables.

    Return the number of rows moved, not counting child rows. With `replaces`, a row overwrites a previously moved row
    with the same key, which requires a unique index.
    """
    first = members[0]
    delete = sql.SQL("{} AS (DELETE FROM {} WHERE {} RETURNING *{})")
    age = sql.SQL(", ") + AGE if first.recorder and first.has_xmin else sql.SQL("")
    steps = [delete.format(_cte_name("taken", first.dataset), identifier(first.table), where, age)]
    for member in members[1:]:
        child = member.dataset
        inherited = list(member.dataset.inherited)
        parent_columns = [
            sql.SQL("p.{} AS {}").format(*map(sql.Identifier, (_parent_column(child, n), n))) for n in inherited
        ]
        returned = [sql.SQL('c.*, age(c.xmin) AS "tiering age"'), *parent_columns]
        steps.append(_delete_children_cte(member, member.table, sql.SQL(", ").join(returned)))
        upsert = _store_rows_statement(member, [*member.columns, *inherited], replaces=not child.append_only)
        steps.append(sql.SQL("{} AS ({})").format(_cte_name("kept", child), upsert))
    insert = _store_rows_statement(first, first.columns, replaces=replaces)
    steps.append(sql.SQL("{} AS ({})").format(_cte_name("kept", first.dataset), insert))
    results = [sql.SQL("(SELECT count(*) FROM {})").format(_cte_name("taken", first.dataset))]
    for member in members:
        if member.recorder:
            record = member.recorder.record(has_age=member.has_xmin)
            results.append(sql.SQL("(SELECT {} FROM {})").format(record, _cte_name("taken", member.dataset)))
    statement = sql.SQL("WITH {} SELECT {}").format(sql.SQL(", ").join(steps), sql.SQL(", ").join(results))
    return int(fetch_value(connection, statement))


def delete_with_children(connection: Connection, dataset: Dataset, where: sql.Composable) -> int:
    """Delete the matching rows and their child rows, regardless of ON DELETE actions. Return the number of parent
    rows.
    """
    taken_cte = _cte_name("taken", dataset)
    _, *children = read_members(connection, _without_dropped_children(connection, dataset), "")
    steps = [sql.SQL("{} AS (DELETE FROM {} WHERE {} RETURNING *)").format(taken_cte, identifier(dataset.table), where)]
    steps += [_delete_children_cte(member, member.table, sql.SQL("c.*")) for member in children]
    statement = sql.SQL("WITH {} SELECT count(*) FROM {}").format(sql.SQL(", ").join(steps), taken_cte)
    return int(fetch_value(connection, statement))


def _without_dropped_children(connection: Connection, dataset: Dataset) -> Dataset:
    children = [child for child in dataset.children if partitions.relation_exists(connection, child.table)]
    return replace(dataset, children=tuple(_without_dropped_children(connection, child) for child in children))


def _cte_name(kind: str, dataset: Dataset) -> sql.Identifier:
    return sql.Identifier(f"{kind} {dataset.name}")


def _parent_column(child: Dataset, inherited: str) -> str:
    """Return the name that a column which a child table inherits has in the child's direct parent."""
    return inherited if child.parent and child.parent.parent else child.inherited[inherited]


def _delete_children_cte(
    member: TransferTable, table: str, returned: sql.Composable, same: Sequence[str] = ()
) -> sql.Composed:
    child = member.dataset
    key = member.reference
    assert child.parent is not None
    assert key is not None
    condition = columns_equal(
        "c", [*key.columns, *same], "p", [*key.referenced, *(_parent_column(child, name) for name in same)]
    )
    delete = sql.SQL("{} AS (DELETE FROM {} c USING {} p WHERE {} RETURNING {})")
    return delete.format(
        _cte_name("taken", child), identifier(table), _cte_name("taken", child.parent), condition, returned
    )


def _store_rows_statement(member: TransferTable, columns: Sequence[str], *, replaces: bool) -> sql.Composed:
    insert = "INSERT INTO {0} ({1}) SELECT {1} FROM {2}"
    if replaces:
        insert += " ON CONFLICT ({3}) DO UPDATE SET ({1}) = ROW({4})"
    taken_cte = _cte_name("taken", member.dataset)
    key = column_list(member.dataset.key)
    return sql.SQL(insert).format(
        identifier(member.holding_table), column_list(columns), taken_cte, key, column_list(columns, "excluded")
    )


def delete_returning(table: str, positions: Sequence[str]) -> sql.Composed:
    """Return a `DELETE … RETURNING *` statement for the rows with these `ctid`s, to pass as `rows` to
    `move_rows_back`.
    """
    return sql.SQL("DELETE FROM {} WHERE {} RETURNING *").format(identifier(table), ctid_condition(positions))


def copy_rows_back(
    connection: Connection,
    relation: sql.Composable,
    dataset: Dataset,
    sources: Mapping[str, str],
    initial: Mapping[str, str | None],
) -> int:
    """Copy a relation's rows back into the application's table, with their child rows, and return how many were
    inserted.

    `sources` maps each target column to a column of `relation`. `initial` gives the values, as text, of columns that
    were added later. Raise RowsRefused if a constraint or trigger rejects a row.
    """
    first, *children = read_members(connection, dataset, "")
    values: dict[str, sql.Composable] = {name: sql.Literal(text) for name, text in initial.items()}
    values |= {name: sql.Identifier(source) for name, source in sources.items()}
    select_list = [
        sql.SQL("{}::{} AS {}").format(values[name], sql.SQL(pg_type), sql.Identifier(name))
        for _, name, pg_type, _ in hot_columns(connection, dataset)
        if name in values
    ]
    first = replace(first, written=tuple(name for name in first.written if name in values))
    rows = sql.SQL("SELECT {} FROM {}").format(sql.SQL(", ").join(select_list), relation)
    return move_rows_back(connection, [first, *children], rows)


def move_rows_back(
    connection: Connection, members: Sequence[TransferTable], rows: sql.Composable, *, yields: bool = True
) -> int:
    """Insert the result of the statement `rows` into the first table in `members`, and move its children back too.

    Return the number of parent rows inserted. With `yields`, a row is skipped if the table already contains a row with
    the same key and time, since that row is newer.

    Raises:
        RowsRefused: a row violates a constraint, or a trigger changed, skipped or rejected it. Roll back.
    """
    first = members[0]
    steps = [sql.SQL("{} AS ({})").format(_cte_name("taken", first.dataset), rows), _insert_ctes(first, yields)]
    for member in members[1:]:
        steps.append(_delete_children_cte(member, member.holding_table, sql.SQL("c.*"), [member.dataset.time_column]))
        steps.append(_insert_ctes(member, True))

    # A trigger that cannot be disabled can change or skip a row, so the stored rows are compared with the returning
    # ones. They are hashed first, because EXCEPT keeps its rows in memory, however long they are.
    digests = "SELECT sha256(textsend(ROW(r.*)::text)) FROM {} r"
    difference = sql.SQL(f"EXISTS ({digests} EXCEPT ALL {digests})")
    tests = [difference.format(_cte_name("due", part.dataset), _cte_name("stored", part.dataset)) for part in members]
    statement = sql.SQL("WITH {} SELECT ARRAY[{}], (SELECT count(*) FROM {})").format(
        sql.SQL(", ").join(steps), sql.SQL(", ").join(tests), _cte_name("stored", first.dataset)
    )

    # A deferred constraint must fail in this statement and not at the commit, so that it is reported as a refusal.
    execute(connection, "SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL tiering.moving = 'on'")
    needs_utc = any(cast.needs_utc_session for part in members for cast in part.casts.values())
    try:
        with (
            without_insert_triggers(connection, [member.table for member in members]),
            nullcontext() if needs_utc else database_times(connection),
        ):
            [(mismatches, count)] = fetch(connection, statement)
    except (psycopg2.IntegrityError, psycopg2.errors.RaiseException) as exc:
        # The detail quotes values. It would reach the ledger and the logs, where no erasure can follow it.
        is_shown = exc.diag.constraint_name and not any(part.dataset.subject for part in members)
        cause = ": ".join(filter(None, (exc.diag.message_primary, exc.diag.message_detail if is_shown else "")))
        hint = REFUSAL_HINT
        if isinstance(exc, psycopg2.errors.UniqueViolation) and first.dataset.table_key and not first.dataset.parent:
            hint = f"{same_row_hint(first.dataset)} Otherwise, change the row that now uses the same unique value."
        raise errors.RowsRefused("return rows to", first.table, cause.removesuffix("."), hint) from None
    if any(mismatches):
        table = members[mismatches.index(True)].table
        cause = f"a trigger changes or skips rows that are inserted: {_insert_trigger_names(connection, table)}"
        raise errors.RowsRefused("return rows to", table, cause, f"Give the trigger the clause `{SKIP_TRIGGER}`.")
    return int(count)


def _insert_ctes(member: TransferTable, yields: bool) -> sql.Composed:
    dataset = member.dataset
    identity = [name for name in dataset.key if name in member.columns]
    if member.reference:
        identity += member.reference.columns
    values: list[sql.Composable] = []
    for name in member.written:
        column = sql.Identifier(name)
        if name in member.defaults:
            values.append(sql.SQL("coalesce({0}, {1}) AS {0}").format(column, sql.SQL(member.defaults[name])))
        else:
            values.append(column)
    taken: sql.Composable = _cte_name("taken", dataset)
    if member.casts:
        cast_columns = sql.SQL(", ").join(
            member.casts[name].select_item(name) if name in member.casts else sql.Identifier(name)
            for name in member.columns
        )
        taken = sql.SQL("(SELECT {} FROM {})").format(cast_columns, taken)
    # OFFSET 0 keeps it an index lookup per row. A join might read the whole table for each batch.
    return sql.SQL(
        """{due} AS (SELECT {values} FROM {taken} t
                     WHERE NOT EXISTS (SELECT FROM {table} o WHERE {yields} AND {same} OFFSET 0)),
           {stored} AS (INSERT INTO {table} ({written}) OVERRIDING SYSTEM VALUE TABLE {due} RETURNING {written})"""
    ).format(
        **{kind: _cte_name(kind, dataset) for kind in ("due", "stored")}, taken=taken,
        values=sql.SQL(", ").join(values), table=identifier(member.table), written=column_list(member.written),
        yields=sql.Literal(yields and not dataset.append_only), same=columns_equal("o", identity, "t"),
    )  # fmt: skip


def _insert_trigger_names(connection: Connection, table: str) -> str:
    # The three lowest bits of tgtype stand for FOR EACH ROW, BEFORE and INSERT.
    statement = "SELECT string_agg(tgname, ', ') FROM pg_trigger WHERE tgrelid = %s::regclass AND tgtype & 7 = 7"
    return str(fetch_value(connection, statement, (partitions.regclass(table),)) or "a trigger on a partition")
