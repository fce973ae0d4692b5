"""Record which operations, such as deletes, have started but not finished.

While an operation is unfinished, it has a row in the table `tiering.table_evidence`, so that queries need not scan the
audit trail. That table is used because every reader may select from it. The row has a name such as `orders/delete 17`,
which cannot collide with a dataset's name. Updates, conversions and erasures get no such row, because they track their
own state.

An operation counts as running while a process holds the operation's advisory lock. PostgreSQL releases the lock when
the process dies. The functions run in the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import replace
from datetime import date

from psycopg2.extensions import connection as Connection

from tiering.model.unfinished import UNDO_KINDS, UnfinishedWork, WorkKind
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import execute, fetch

_KINDS_SINCE_0_9 = (*UNDO_KINDS, WorkKind.DISCARD)
"""Their key is `operation` instead of `kind`, because the readers of 0.8 fail on a kind that they do not know."""
_IS_LOCKED = """EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 1
                          AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                          AND (classid::bigint << 32 | objid::bigint) = hashtextextended({}, 0))"""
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
        SELECT coalesce(state ->> 'kind', state ->> 'operation'), name, state, state ->> 'lock'
        FROM evidence WHERE state ?| '{{kind,operation}}')
    SELECT kind, name, (details ->> 'number')::bigint, {_IS_LOCKED.format("lock")},
           coalesce(details ->> 'digest', ''), (details ->> 'begin')::date, (details ->> 'end')::date,
           coalesce(details ->> 'arguments', ''), coalesce(details ->> 'move_ids', '[]')
    FROM work
    UNION ALL
    -- A role that only reads rows may have no privilege on the erasures, and then cannot name their table here.
    SELECT 'erasure', '', 0, false, '', NULL, NULL, '', '[]'
    WHERE %(has_subjects)s AND has_table_privilege('tiering.erasure', 'SELECT')
    ORDER BY 2, 3, 1, 6, 7, 8"""
_OPEN_ERASURES = f"SELECT erasure_id, {_IS_LOCKED.format('%s')} FROM tiering.erasure WHERE state = 'OPEN' ORDER BY 1"


def read_open_work(
    connection: Connection, names: Collection[str], subject_names: Collection[str] = ()
) -> list[UnfinishedWork]:
    """List the unfinished operations on the datasets in `names`, and the unfinished erasures.

    Each erasure is listed once for every dataset in `subject_names`.
    """
    if not has_ledger_table(connection, "tiering.table_evidence"):
        return []
    arguments = {"names": list(names), "convert": str(Lock.CONVERT), "has_subjects": bool(subject_names)}
    work = []
    for kind, *values, move_ids in fetch(connection, _OPEN_WORK, arguments):
        if kind != WorkKind.ERASURE:
            work.append(replace(UnfinishedWork(WorkKind(kind), *values), move_ids=tuple(json.loads(move_ids))))
            continue
        for number, is_running in fetch(connection, _OPEN_ERASURES, (str(Lock.ERASE),)):
            work += [UnfinishedWork(WorkKind.ERASURE, name, number, is_running) for name in subject_names]
    return work


def open_work(connection: Connection, work: UnfinishedWork, lock: str) -> None:
    """Record that an operation has begun. It counts as running while a process has the advisory lock `lock`."""
    kind_key = "operation" if work.kind in _KINDS_SINCE_0_9 else "kind"
    state: dict[str, object] = {kind_key: work.kind, "number": work.number, "digest": work.digest}
    state |= {"begin": work.begin, "end": work.end}
    if work.arguments:
        state |= {"arguments": work.arguments, "move_ids": work.move_ids}
    statement = "INSERT INTO tiering.table_evidence VALUES (%s, 1, %s, '[]') ON CONFLICT (dataset) DO NOTHING"
    execute(connection, statement, (_row_name(work), json.dumps(state | {"lock": lock}, default=date.isoformat)))


def close_work(connection: Connection, work: UnfinishedWork) -> None:
    """Delete the record that marks an operation as unfinished, if there is one."""
    execute(connection, "DELETE FROM tiering.table_evidence WHERE dataset = %s", (_row_name(work),))


def _row_name(work: UnfinishedWork) -> str:
    if work.arguments:
        return f"{work.dataset}/undo {work.arguments}"
    identity = f"{work.begin}..{work.end}" if work.kind is WorkKind.UNTIER else work.number
    return f"{work.dataset}/{work.kind} {identity}"
