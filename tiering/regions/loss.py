"""Count, for each table, the rows that were lost in a failover because the old primary never replicated them.

The counts come from the old PostgreSQL primary's WAL, which is read from the LSN at which the new primary's timeline
forked. The old server is never started. The last commit is counted even if its client never received the confirmation.
Rows are only counted, not recovered, and MongoDB and Redis are not covered.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.backup import PgTools, ServerPosition, WalRecord, WalServer, WalStream, parse_segment_name
from tiering.backup.plan import LSN_MAX, parse_history
from tiering.embedded import find_postgres_bin
from tiering.model.regions import Lost
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.postgres.connection import Postgres, fetch

_IDENTIFIER = re.compile(r"system identifier: +(\d+)")
_TIMELINE = re.compile(r"checkpoint's TimeLineID: +(\d+)")
_SEGMENT = re.compile(r"[0-9A-F]{24}")
_CHANGE = re.compile(r"(MULTI_INSERT|INSERT|HOT_UPDATE|UPDATE|DELETE)\b")
_COUNT = re.compile(r"ntuples: (\d+)")
_RELATION = re.compile(r"rel \d+/(\d+)/(\d+)")
_SUBTRANSACTIONS = re.compile(r"subxacts:((?: \d+)+)")
_SYSTEM_MAX = 16384
"""The first file node number of user tables. Lower numbers belong to system catalogs."""

_NAME = """SELECT format('%%s.%%s', n.nspname, c.relname), c.relkind = 't' OR n.nspname = 'pg_catalog'
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE pg_relation_filenode(c.oid) = %s"""
HEARTBEAT = "tiering.heartbeat"

Changes = Counter[tuple[int, int, str]]
"""Row counts by database OID, file node and kind of change."""


def count_lost_rows(old_dir: Path, servers: Iterable[SecretStr]) -> list[Lost]:
    """Count the row changes in an old primary's data directory that never reached the new primary.

    Args:
        old_dir: The old primary's PostgreSQL data directory. No server may be running on it.
        servers: The URLs of all regions' servers. The old primary's promoted standby, or a standby of that server,
            must be reachable.

    Raises:
        NotFound: None of the servers descends from the old primary, or the old WAL does not reach back to the failover.
        PermanentError: `old_dir` is not a PostgreSQL data directory.
    """
    tools = PgTools(find_postgres_bin())
    control = tools.run("pg_controldata", "-D", old_dir, subject=str(old_dir))
    system_id, old_timeline = _IDENTIFIER.search(control), _TIMELINE.search(control)
    new_url = _find_successor(
        old_dir, system_id[1] if system_id else "", int(old_timeline[1]) if old_timeline else 0, servers
    )

    facts = WalServer(new_url).facts()
    wal_dir = old_dir / "pg_wal"
    segment_bytes = int(facts["wal_segment_bytes"])
    segments = [
        parse_segment_name(file.name, segment_bytes) for file in wal_dir.iterdir() if _SEGMENT.fullmatch(file.name)
    ]
    timeline = max((timeline for timeline, _ in segments), default=0)
    fork_lsn = _find_fork_lsn(new_url, timeline)
    start_lsn = min(start_lsn for number, start_lsn in segments if number == timeline)
    if start_lsn > fork_lsn:
        raise errors.NotFound(
            "count",
            str(old_dir),
            "the WAL in this data directory does not reach back to the failover",
            "Without that WAL, the lost writes cannot be counted. Keep the directory if you need to compare its data.",
        )

    programs = tools.of_version(int(facts["server_version"]), str(old_dir))
    total = _count_committed_rows(
        programs.read_wal_records(wal_dir, timeline, start_lsn, LSN_MAX - 1, "Heap", "Heap2", "Transaction"), fork_lsn
    )
    return sorted(_resolve_table_names(total, new_url), key=lambda lost: (lost.database, lost.table))


def _find_successor(old_dir: Path, system_id: str, old_timeline: int, servers: Iterable[SecretStr]) -> SecretStr:
    """Return the reachable server of the old primary's cluster that is on the newest timeline."""
    timelines: dict[SecretStr, int] = {}
    outages = []
    for url in servers:
        try:
            position = _identify_server(url)
        except errors.TransientError as exc:  # the old primary's own server is expected to be stopped
            outages.append(exc.cause)
            continue
        if position.system_id == system_id:
            timelines[url] = position.timeline
    # A server on the old timeline is the fenced old primary itself, or one of its replicas.
    if timelines and (max(timelines.values()) > old_timeline or not outages):
        return max(timelines, key=timelines.__getitem__)
    if outages:
        hint = "Run this where the new primary can be reached. Do not start the old primary's server."
        raise errors.StoreUnavailable("count", str(old_dir), f"no new primary is reachable: {'; '.join(outages)}", hint)
    raise errors.NotFound(
        "count",
        str(old_dir),
        "no configured server has the system identifier of this data directory",
        "Pass the data directory of a primary that another region has replaced.",
    )


def _count_committed_rows(records: Iterable[WalRecord], fork_lsn: int) -> Changes:
    """Count the rows of the transactions that committed after the fork, including rows written before it."""
    total = Changes()
    uncommitted = defaultdict[int, Changes](Changes)
    for record in records:
        if record.rmgr == "Transaction":
            subxacts = _SUBTRANSACTIONS.search(record.text)
            for xid in (record.xid, *(map(int, subxacts[1].split()) if subxacts else ())):
                if record.ended_at:
                    changes = uncommitted.pop(xid, Changes())
                    if record.is_commit and record.lsn >= fork_lsn:
                        total.update(changes)
        elif (verb := _CHANGE.match(record.text)) and (relation := _RELATION.search(record.text)):
            count = _COUNT.search(record.text)
            kind = verb[1].rpartition("_")[2]
            uncommitted[record.xid][int(relation[1]), int(relation[2]), kind] += int(count[1]) if count else 1
    return total


def _identify_server(url: SecretStr) -> ServerPosition:
    with closing(WalStream(url, "tiering regions")) as stream:
        return stream.identify()


def _find_fork_lsn(new_url: SecretStr, timeline: int) -> int:
    """Return the LSN at which the new primary's history forks from a timeline."""
    with closing(WalStream(new_url, "tiering regions")) as stream:
        current_timeline = stream.identify().timeline
        path = parse_history(current_timeline, stream.history(current_timeline) if current_timeline > 1 else "")
    for span in path:
        if span.timeline == timeline and span.ends != LSN_MAX:
            return span.ends
    hint = "Pass the data directory of a primary that another region has replaced."
    raise errors.NotFound(
        "count",
        f"timeline {timeline}",
        f"the new primary's timeline {current_timeline} did not fork from this timeline",
        hint,
    )


def _resolve_table_names(total: Changes, new_url: SecretStr) -> Iterator[Lost]:
    """Resolve database and table names on the new primary, which has the same OIDs and file nodes."""
    for oid, file in sorted({(oid, file) for oid, file, _ in total if file >= _SYSTEM_MAX}):
        names = _query(new_url, "PostgreSQL", "SELECT datname FROM pg_database WHERE oid = %s", oid)
        database = names[0][0] if names else ""
        rows = _query(with_database(new_url, database), database, _NAME, file) if database else []
        table, is_internal = rows[0] if rows else ("", False)
        if not is_internal and table != HEARTBEAT:
            yield Lost(database, table, *(total[oid, file, kind] for kind in ("INSERT", "UPDATE", "DELETE")))


def _query(url: SecretStr, name: str, statement: str, oid: int) -> list[Any]:
    with (
        closing(Postgres(url, name)) as server,
        server.transaction("read", "the catalog", read_only=True) as connection,
    ):
        return fetch(connection, statement, (oid,))
