"""Record which operations, such as deletes, have started but not finished.

While an operation is unfinished, it has a row in the table `tiering.table_evidence`, so that queries need not scan the
audit trail. That table is used because every reader may select from it. The row has a name such as `orders/delete 17`,
which cannot collide with a dataset's name. Updates and conversions get no such row, because they track their own state.
An erasure has one only while it is removing a dataset's moved rows.

An operation counts as running while a process holds the operation's advisory lock. PostgreSQL releases the lock when
the process dies. The functions run in the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import asdict, replace
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.model.time_settings import TimeSettings
from tiering.model.unfinished import TimeSpan, UnfinishedWork, WorkKind
from tiering.stores.advisory_locks import IS_LOCKED, Lock
from tiering.stores.ledger.cache_epoch import advance_cache_epoch
from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import execute, fetch

_OPEN_WORK = f"""
    WITH evidence AS (SELECT split_part(dataset, '/', 1) AS name, state FROM tiering.table_evidence
                      WHERE split_part(dataset, '/', 1) = ANY(%(names)s)),
    work (kind, name, details, lock) AS (
        SELECT CASE state #>> '{{open_update,digest}}' WHEN '' THEN 'undo' ELSE 'update' END, name,
               state -> 'open_update', replace(%(convert)s, '{{}}', name)
        FROM evidence WHERE jsonb_typeof(state -> 'open_update') = 'object'
        UNION ALL
        SELECT 'conversion', name, state -> 'conversion', replace(%(convert)s, '{{}}', name)
        FROM evidence WHERE state #> '{{conversion,is_finished}}' = 'false'
        UNION ALL
        SELECT state ->> 'kind', name, state, state ->> 'lock'
        FROM evidence WHERE state ? 'kind')
    SELECT kind, name, (details ->> 'number')::bigint, {IS_LOCKED.format("lock")},
           coalesce(details ->> 'digest', ''), (details ->> 'begin')::date, (details ->> 'end')::date,
           coalesce(details ->> 'arguments', ''), coalesce(details ->> 'move_ids', '[]'), details -> 'times',
           coalesce(details -> 'span', '[null, null]'), details ? 'field_ids'
    FROM work
    UNION ALL
    -- A role that only reads rows may have no privilege on the erasures, and then cannot name their table here.
    SELECT 'any erasure', '', 0, false, '', NULL, NULL, '', '[]', NULL, NULL, false
    WHERE %(has_subjects)s AND has_table_privilege('tiering.erasure', 'SELECT')
    ORDER BY 2, 3, 1, 6, 7, 8"""
_OPEN_ERASURES = f"SELECT erasure_id, {IS_LOCKED.format('%s')} FROM tiering.erasure WHERE state = 'OPEN' ORDER BY 1"


def read_open_work(
    connection: Connection, names: Collection[str], subject_names: Collection[str] = ()
) -> list[UnfinishedWork]:
    """List the unfinished operations on the datasets in `names`, and the unfinished erasures.

    Each erasure is listed once for every dataset in `subject_names`. It has a span only in the datasets from which it
    has begun to remove moved rows.
    """
    if not has_ledger_table(connection, "tiering.table_evidence"):
        return []
    arguments = {"names": list(names), "convert": str(Lock.CONVERT), "has_subjects": bool(subject_names)}
    work = []
    erasures = []
    for kind, *values, move_ids, times, span, is_open_update in fetch(connection, _OPEN_WORK, arguments):
        if kind == "any erasure":
            erasures = fetch(connection, _OPEN_ERASURES, (str(Lock.ERASE),))
            continue
        item = replace(UnfinishedWork(WorkKind(kind), *values), is_open_update=is_open_update)
        item = replace(item, move_ids=tuple(json.loads(move_ids)), span=span and _parse_span(span))
        work.append(replace(item, times=TimeSettings(**times)) if times else item)
    begun = {(item.dataset, item.number) for item in work if item.kind is WorkKind.ERASURE}
    for number, is_running in erasures:
        for name in subject_names:
            if (name, number) not in begun:
                work.append(UnfinishedWork(WorkKind.ERASURE, name, number, is_running, span=None))
    return work


def _parse_span(texts: list[str | None]) -> TimeSpan:
    begin, end = (datetime.fromisoformat(text) if text else None for text in texts)
    return begin, end


def open_work(connection: Connection, work: UnfinishedWork, lock: str) -> None:
    """Record that an operation has begun. It counts as running while a process has the advisory lock `lock`."""
    state: dict[str, object] = {"kind": work.kind, "number": work.number, "digest": work.digest}
    state |= {"begin": work.begin, "end": work.end}
    state |= {"span": work.span, "remedy": work.remedy}  # for the views (tiering.unfinished_ranges in ledger_8.sql)
    if work.arguments:
        state |= {"arguments": work.arguments, "move_ids": work.move_ids}
    if work.times:
        state["times"] = asdict(work.times)
    statement = "INSERT INTO tiering.table_evidence VALUES (%s, 1, %s, '[]') ON CONFLICT (dataset) DO NOTHING"
    text = json.dumps(state | {"lock": lock}, default=lambda moment: moment.isoformat())
    execute(connection, statement, (_row_name(work), text))
    if work.span is not None and work.kind is not WorkKind.UNTIER:
        advance_cache_epoch(connection)  # or clients would read from the cache the rows that they must now refuse


def close_work(connection: Connection, work: UnfinishedWork) -> None:
    """Delete the record that marks an operation as unfinished, if there is one."""
    execute(connection, "DELETE FROM tiering.table_evidence WHERE dataset = %s", (_row_name(work),))


def close_erasure_work(connection: Connection, number: int) -> None:
    """Delete the records that make reads refuse the time ranges of an erasure."""
    statement = "DELETE FROM tiering.table_evidence WHERE split_part(dataset, '/', 2) = %s"
    execute(connection, statement, (f"{WorkKind.ERASURE} {number}",))


def _row_name(work: UnfinishedWork) -> str:
    if work.arguments:
        return f"{work.dataset}/undo {work.arguments}"
    identity = f"{work.begin}..{work.end}" if work.kind is WorkKind.UNTIER else work.number
    return f"{work.dataset}/{work.kind} {identity}"
