"""Count, by table, the rows that a replaced region's PostgreSQL committed but never replicated.

The old data directory is never started. Its WAL is read from the LSN at which the new primary's timeline forked. The
last commit counts even if its client never received the confirmation. Rows are only counted, not recovered, and MongoDB
and Redis are not covered.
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
from tiering.backup.plan.wal import END, parse_history
from tiering.backup.stores.postgres.programs import PgTools, WalRecord
from tiering.backup.stores.postgres.wal import ServerPosition, WalServer, WalStream, parse_segment_name
from tiering.model.regions import Lost
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.postgres.connection import Postgres, fetch

_IDENTIFIER = re.compile(r"system identifier: +(\d+)")
_SEGMENT = re.compile(r"[0-9A-F]{24}")
_CHANGE = re.compile(r"(MULTI_INSERT|INSERT|HOT_UPDATE|UPDATE|DELETE)\b")
_COUNT, _PLACE = re.compile(r"ntuples: (\d+)"), re.compile(r"rel \d+/(\d+)/(\d+)")
_WITHIN = re.compile(r"subxacts:((?: \d+)+)")
_SYSTEM_MAX = 16384
"""Lower file node numbers belong to system catalogs."""

_NAME = """SELECT format('%%s.%%s', n.nspname, c.relname), c.relkind = 't' OR n.nspname = 'pg_catalog'
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE pg_relation_filenode(c.oid) = %s"""
HEARTBEAT = "tiering.heartbeat"

Changes = Counter[tuple[int, int, str]]
"""Row counts by database OID, file node and kind of change."""


def count_lost(tools: PgTools, old: Path, servers: Iterable[SecretStr]) -> list[Lost]:
    """Count the changes in an old primary's data directory that its successor does not have.

    Args:
        tools: PostgreSQL's programs.
        old: the data directory; no server may be running on it.
        servers: one of them must be its promoted standby, or a standby of that.

    Raises:
        NotFound: none of the servers is, or the old WAL does not reach back to the fork.
        PermanentError: `old` is not a data directory.
    """
    system_id = _IDENTIFIER.search(tools.run("pg_controldata", "-D", old, subject=str(old)))
    new = next((url for url in servers if system_id and _identify(url).system_id == system_id[1]), None)
    if new is None:
        raise errors.NotFound("count", str(old), "no configured server has its system identifier")
    facts, log = WalServer(new).facts(), old / "pg_wal"
    segment_bytes = int(facts["wal_segment_bytes"])
    segments = [parse_segment_name(file.name, segment_bytes) for file in log.iterdir() if _SEGMENT.fullmatch(file.name)]
    timeline = max((timeline for timeline, _ in segments), default=0)
    forked = _forked(new, timeline)
    begins = min(begins for one, begins in segments if one == timeline)
    if begins > forked:
        raise errors.NotFound("count", str(old), "its WAL does not reach back to the failover")
    programs = tools.of_version(int(facts["server_version"]), str(old))
    total = _add_up(programs.records(log, timeline, begins, END - 1, "Heap", "Heap2", "Transaction"), forked)
    return sorted(_named(total, new), key=lambda lost: (lost.database, lost.table))


def _add_up(records: Iterable[WalRecord], forked: int) -> Changes:
    """Count the rows of the transactions that committed after the fork, including rows written before it."""
    total, open_ones = Changes(), defaultdict[int, Changes](Changes)
    for record in records:
        if record.rmgr == "Transaction":
            within = _WITHIN.search(record.text)
            for xid in (record.xid, *(map(int, within[1].split()) if within else ())):
                changes = open_ones.pop(xid, Changes()) if record.ended_at else Changes()
                total.update(changes if record.is_commit and record.lsn >= forked else ())
        elif (verb := _CHANGE.match(record.text)) and (place := _PLACE.search(record.text)):
            count = _COUNT.search(record.text)
            kind = verb[1].rpartition("_")[2]
            open_ones[record.xid][int(place[1]), int(place[2]), kind] += int(count[1]) if count else 1
    return total


def _identify(url: SecretStr) -> ServerPosition:
    with closing(WalStream(url, "tiering regions")) as stream:
        return stream.identify()


def _forked(new: SecretStr, timeline: int) -> int:
    """Return the LSN at which the new primary's history forks from a timeline."""
    with closing(WalStream(new, "tiering regions")) as stream:
        now = stream.identify().timeline
        path = parse_history(now, stream.history(now) if now > 1 else "")
    for span in path:
        if span.timeline == timeline and span.ends != END:
            return span.ends
    hint = "Pass the data directory of a primary that another region has replaced."
    raise errors.NotFound("count", f"timeline {timeline}", f"timeline {now} did not fork from it", hint)


def _named(total: Changes, new: SecretStr) -> Iterator[Lost]:
    """Resolve database and table names on the new primary, which has the same OIDs and file nodes."""
    for oid, file in sorted({(oid, file) for oid, file, _ in total if file >= _SYSTEM_MAX}):
        names = _query(new, "PostgreSQL", "SELECT datname FROM pg_database WHERE oid = %s", oid)
        database = names[0][0] if names else ""
        found = _query(with_database(new, database), database, _NAME, file) if database else []
        table, is_internal = found[0] if found else ("", False)
        if not is_internal and table != HEARTBEAT:
            yield Lost(database, table, *(total[oid, file, kind] for kind in ("INSERT", "UPDATE", "DELETE")))


def _query(url: SecretStr, name: str, statement: str, oid: int) -> list[Any]:
    with closing(Postgres(url, name)) as server, server.transaction("read", "the catalog", read_only=True) as one:
        return fetch(one, statement, (oid,))
