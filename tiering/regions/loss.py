"""Count the rows that a replaced region's PostgreSQL had committed and no other region got, by table.

Its data directory is read and never started: what it wrote behind the point where the new primary's history leaves its
own. A client may not have heard of the last commit: it is counted all the same.

Does not: bring rows back, or know of MongoDB and Redis.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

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
"""Files below it are PostgreSQL's own."""

_NAME = """SELECT format('%%s.%%s', n.nspname, c.relname), c.relkind = 't' OR n.nspname = 'pg_catalog'
           FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE pg_relation_filenode(c.oid) = %s"""
HEARTBEAT = "tiering.heartbeat"

Changes = Counter[tuple[int, int, str]]
"""(Database, file, what was done) → rows."""


def count_lost(tools: PgTools, old: Path, servers: Iterable[SecretStr]) -> list[Lost]:
    """Count by table what an old primary's directory has beyond the history of the server that goes on in its place.

    Args:
        tools: PostgreSQL's programs.
        old: the data directory; nothing runs on it.
        servers: one of them is a copy of it that was promoted, or follows one.

    Raises:
        NotFound: none of them is, or its log does not reach back to where they parted.
        PermanentError: it is no data directory.
    """
    told = _IDENTIFIER.search(tools.run("pg_controldata", "-D", old, subject=str(old)))
    new = next((url for url in servers if told and _identify(url).system_id == told[1]), None)
    if new is None:
        raise errors.NotFound("count", str(old), "no server of the settings is a copy of it")
    facts, log = WalServer(new).facts(), old / "pg_wal"
    segment_bytes = int(facts["wal_segment_bytes"])
    segments = [parse_segment_name(file.name, segment_bytes) for file in log.iterdir() if _SEGMENT.fullmatch(file.name)]
    timeline = max((timeline for timeline, _ in segments), default=0)
    forked = _forked(new, timeline)
    begins = min(begins for one, begins in segments if one == timeline)
    if begins > forked:
        raise errors.NotFound("count", str(old), "its log does not reach back to where the other region took over")
    programs = tools.of_version(int(facts["server_version"]), str(old))
    total = _add_up(programs.records(log, timeline, begins, END - 1, "Heap", "Heap2", "Transaction"), forked)
    return sorted(_named(total, new), key=lambda lost: (lost.database, lost.table))


def _add_up(records: Iterable[WalRecord], forked: int) -> Changes:
    """Count the rows of transactions that were committed behind the fork, also those that they wrote before it."""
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
    """Say where the history of those who go on leaves a timeline."""
    with closing(WalStream(new, "tiering regions")) as stream:
        now = stream.identify().timeline
        path = parse_history(now, stream.history(now) if now > 1 else "")
    for stretch in path:
        if stretch.timeline == timeline and stretch.ends != END:
            return stretch.ends
    hint = "Name the directory of a primary that another region has replaced."
    raise errors.NotFound("count", f"timeline {timeline}", f"timeline {now} never left it", hint)


def _named(total: Changes, new: SecretStr) -> Iterator[Lost]:
    """Name databases and tables as the new primary does: a copy has the same files."""
    for oid, file in sorted({(oid, file) for oid, file, _ in total if file >= _SYSTEM_MAX}):
        with closing(Postgres(new, "PostgreSQL")) as server, server.transaction("look", "it", read_only=True) as one:
            names = fetch(one, "SELECT datname FROM pg_database WHERE oid = %s", (oid,))
        database, found = names[0][0] if names else "", []
        if database:
            url = with_database(new, database)
            with closing(Postgres(url, database)) as server, server.transaction("look", "it", read_only=True) as one:
                found = fetch(one, _NAME, (file,))
        table, is_internal = found[0] if found else ("", False)
        if not is_internal and table != HEARTBEAT:
            yield Lost(database, table, *(total[oid, file, kind] for kind in ("INSERT", "UPDATE", "DELETE")))
