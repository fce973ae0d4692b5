"""Manage physical replication slots, and parse the headers of WAL segment files.

The slot makes the server retain all unconfirmed WAL, so a receiver can resume after an outage without a gap.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, cast

from psycopg2 import sql
from pydantic import SecretStr

from tiering.errors import CommitConflict, CorruptCopy, NotFound, PermanentError, TieringError
from tiering.model.backup import lsn_number, lsn_text
from tiering.model.text import abbreviate
from tiering.process.waiting import wait_while
from tiering.stores.hints import RETRY_HINT
from tiering.stores.postgres.connection import execute, fetch, fetch_one, map_errors
from tiering.stores.postgres.liveness import SILENCE_SETTINGS
from tiering.stores.postgres.restore_settings import SIDE_COPY, find_side_copy_settings
from tiering.stores.postgres.sessions import track_session
from tiering.stores.postgres.startup import open_session
from tiering.stores.postgres.urls import member_urls, parse_url

SEGMENT_NAME = re.compile(r"[0-9A-F]{24}")
HISTORY_NAME = re.compile(r"([0-9A-F]{8})\.history")
_SEGMENT_BYTES = tuple(1 << power for power in range(20, 31))
_LONG_HEADER = struct.Struct("<HHIQI4xQII")  # magic, info, timeline, address, rest, system id, segment, block
_LONG = 0x0002
_RELEASE_SECONDS = 3.0
_RELOAD_SECONDS = 10.0
_SETTINGS = {"statement_timeout": "0", "TimeZone": "UTC", **SILENCE_SETTINGS}

ADVANCE_SLOT = """
    SELECT pg_replication_slot_advance(slot_name, %s::pg_lsn) FROM pg_replication_slots
    WHERE slot_name = %s AND restart_lsn < %s::pg_lsn"""

UNLOGGED_ROWS = "the rows of unlogged tables"
_UNLOGGED_NAMES_MAX = 20
_UNLOGGED = """SELECT format('%I.%s.%I', current_database(), relnamespace::regnamespace, relname) FROM pg_class
               WHERE relpersistence = 'u' AND relkind = 'r' ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class ReplicationSlot:
    """The state of a replication slot: its restart LSN, whether WAL that it needs is gone, and whether it is in use."""

    restart: int
    is_lost: bool
    is_active: bool = False


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of the first page of a WAL segment."""

    system_id: str
    timeline: int
    begins: int
    segment_bytes: int


class WalServer:
    """WAL administration over an SQL connection: replication slots, segment switches and settings."""

    def __init__(self, url: SecretStr) -> None:
        self._url = url

    @contextmanager
    def open_connection(self, operation: str) -> Iterator[Any]:
        """Open a connection in autocommit."""
        options = {"application_name": "tiering log", "connect_timeout": 10}
        with map_errors(operation, "server"), closing(self._connect(_dsn(self._url) | options)) as connection:
            connection.autocommit = True
            yield connection

    @contextmanager
    def open_database(self, database: str) -> Iterator[Any]:
        """Open a transaction in any database of the server, to inspect it."""
        dsn = _dsn(self._url) | {"dbname": database, "connect_timeout": 10, "client_encoding": "UTF8"}
        with map_errors("inspect", database), closing(self._connect(dsn)) as connection:
            connection.autocommit = False
            # Otherwise a function of the database's owner could replace a built-in one, and run as our role.
            fetch(connection, "SELECT pg_catalog.set_config('search_path', 'pg_catalog', true)")
            yield connection

    def _query(self, operation: str, statement: str) -> Any:
        """Return the single value of a query."""
        with self.open_connection(operation) as connection:
            return fetch(connection, statement)[0][0]

    def slot(self, name: str) -> ReplicationSlot | None:
        """Return the state of a replication slot, or None if it does not exist."""
        with self.open_connection("inspect slot") as connection:
            row = fetch_one(
                connection,
                "SELECT restart_lsn::text, wal_status, active FROM pg_replication_slots WHERE slot_name = %s",
                (name,),
            )
        if row is None:
            return None
        return ReplicationSlot(lsn_number(row[0]) if row[0] else 0, row[0] is None or row[1] == "lost", row[2])

    def create_slot(self, name: str) -> ReplicationSlot:
        """Create a physical replication slot that reserves WAL immediately."""
        with self.open_connection("create slot") as connection:
            execute(connection, "SELECT pg_create_physical_replication_slot(%s, true)", (name,))
        slot = self.slot(name)
        if slot is None:
            raise NotFound(
                "create slot",
                name,
                "the replication slot was dropped immediately after Tiering created it",
                "Find out which program drops replication slots on this server.",
            )
        return slot

    def advance_slot(self, name: str, lsn: int) -> None:
        """Release a slot's WAL before an LSN. Waits briefly for a WAL sender that is ending.

        Raises:
            CommitConflict: the slot is still in use.
        """
        is_active = "SELECT FROM pg_replication_slots WHERE slot_name = %s AND active"
        with self.open_connection("advance slot") as connection:
            if wait_while(lambda: bool(fetch(connection, is_active, (name,))), _RELEASE_SECONDS, 0.01):
                raise CommitConflict("advance slot", name, "a WAL sender is using the replication slot", RETRY_HINT)
            execute(connection, ADVANCE_SLOT, (lsn_text(lsn), name, lsn_text(lsn)))

    def drop_slot(self, name: str) -> None:
        """Drop a replication slot if it exists."""
        with self.open_connection("drop slot") as connection:
            execute(
                connection,
                "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s",
                (name,),
            )

    def segment_bytes(self) -> int:
        """Return the size of a segment file."""
        return int(self._query("read settings of", "SELECT setting FROM pg_settings WHERE name = 'wal_segment_size'"))

    def standby_names(self) -> str:
        """Return `synchronous_standby_names`."""
        return str(self._query("read settings of", "SELECT current_setting('synchronous_standby_names')"))

    def is_standby_of(self, system_id: str) -> bool:
        """Return whether the server replays the WAL of this cluster."""
        statement = "SELECT CASE WHEN pg_is_in_recovery() THEN system_identifier::text END FROM pg_control_system()"
        return bool(self._query("identify", statement) == system_id)

    def is_side_copy(self) -> bool:
        """Return whether the server was restored to run beside the primary."""
        return bool(self._query("read settings of", f"SELECT current_setting('{SIDE_COPY}', true)") == "on")

    def has_application_rows(self) -> bool:
        """Return whether the URL's database has a non-empty table outside the schema `tiering` and extensions."""
        query = """
            SELECT EXISTS (
                SELECT FROM pg_stat_user_tables WHERE schemaname <> 'tiering' AND pg_relation_size(relid) > 0
                AND relid NOT IN (
                    SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e'))"""
        return bool(self._query("inspect", query))

    def end_isolation(self) -> None:
        """Undo the settings that isolate a restored copy from production. The user must be a superuser."""
        if not self.is_side_copy():
            return
        with self.open_connection("reconfigure") as connection:
            query = "SELECT name, setting FROM pg_file_settings WHERE sourcefile ~ 'auto[.]conf$' ORDER BY seqno"
            file_settings = fetch(connection, query)
            # The side-copy flag is reset last, so that a retry after a crash still resets the other settings.
            for name, our_value in reversed(find_side_copy_settings(file_settings).items()):
                values = [value for other, value in file_settings if other == name]
                # The restore appended its value after the original's. A value that was changed since then stays.
                if values[-1:] == [our_value]:
                    former = _quote_setting(name, values[-2]) if len(values) > 1 else sql.SQL("DEFAULT")
                    execute(connection, sql.SQL("ALTER SYSTEM SET {} TO {}").format(sql.Identifier(name), former))
            execute(connection, "SELECT pg_reload_conf()")
        wait_while(self.is_side_copy, _RELOAD_SECONDS, 0.05)

    def flush_lsn(self) -> int:
        """Return the server's flush LSN."""
        return lsn_number(self._query("read the LSN of", "SELECT pg_current_wal_flush_lsn()::text"))

    def now(self) -> datetime:
        """Return the time by the server's clock, which also stamps its commits."""
        return cast(datetime, self._query("read the clock of", "SELECT clock_timestamp()"))

    def switch_segment(self) -> int:
        """Switch to a new WAL segment, and return the end LSN of the previous one."""
        return lsn_number(self._query("switch WAL on", "SELECT pg_switch_wal()::text"))

    def write_empty_commit(self) -> None:
        """Write an empty commit, which advances the latest recoverable time of an idle server."""
        with self.open_connection("commit on") as connection:
            # The receiver calls this, and may be the synchronous standby that the commit would wait for.
            execute(connection, "SET synchronous_commit = off")
            execute(connection, "SELECT pg_logical_emit_message(true, 'tiering', '')")

    def facts(self, *, allows_tablespaces: bool = False) -> dict[str, Any]:
        """Collect the properties of this server that a restore needs.

        Raises:
            PermanentError: it has user tablespaces, which do not fit into a single tar stream.
        """
        with self.open_connection("inspect") as connection:
            tablespaces = fetch(
                connection, "SELECT spcname FROM pg_tablespace WHERE oid NOT IN (1663, 1664) ORDER BY 1"
            )
            if tablespaces and not allows_tablespaces:
                names = ", ".join(str(name) for (name,) in tablespaces)
                hint = (
                    "Move the tables of those tablespaces to pg_default, for example with ALTER DATABASE … SET "
                    "TABLESPACE pg_default."
                )
                raise PermanentError(
                    "back up",
                    "PostgreSQL",
                    f"this backup method does not support the server's user tablespaces: {names}",
                    hint,
                )
            row = fetch_one(
                connection,
                """SELECT current_setting('server_version_num')::int,
                          (SELECT setting::bigint FROM pg_settings WHERE name = 'wal_segment_size'),
                          current_setting('data_checksums'), coalesce(current_setting('summarize_wal', true), 'off'),
                          (SELECT rolname FROM pg_roles WHERE rolsuper ORDER BY NOT rolcanlogin, oid LIMIT 1),
                          current_setting('shared_preload_libraries')""",
            )
            assert row is not None
            databases = fetch(
                connection, "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY 1"
            )
        keys = ("server_version", "wal_segment_bytes", "data_checksums", "summarize_wal", "superuser", "preload")
        facts = dict(zip(keys, row, strict=True)) | {"databases": [name for (name,) in databases]}
        facts["extensions"] = {}
        unlogged_tables = []
        for (name,) in databases:
            with suppress(TieringError):  # a base backup also has the databases that our role may not connect to
                facts["extensions"][name], tables = self._inspect_database(name)
                unlogged_tables += tables
        if unlogged_tables:
            facts["left_out"] = [f"{UNLOGGED_ROWS} ({abbreviate(unlogged_tables, _UNLOGGED_NAMES_MAX)})"]
        return facts

    def _connect(self, parameters: dict[str, Any]) -> Any:
        return open_session(parameters, _SETTINGS, lambda connection: track_session(connection, self._url))

    def _inspect_database(self, database: str) -> tuple[dict[str, str], list[str]]:
        """Return a database's extension versions and its unlogged tables."""
        with self.open_database(database) as connection:
            rows = fetch(connection, "SELECT extname, extversion FROM pg_extension ORDER BY 1")
            return dict(rows), [name for (name,) in fetch(connection, _UNLOGGED)]


def addresses_of(url: SecretStr) -> frozenset[str]:
    """Return the `host:port` addresses in a URL, with the default port filled in."""
    return frozenset(member_urls(url))


def segment_name(timeline: int, begins: int, segment_bytes: int) -> str:
    """Return the name that PostgreSQL gives a WAL segment file."""
    per_id = (1 << 32) // segment_bytes
    number = begins // segment_bytes
    return f"{timeline:08X}{number // per_id:08X}{number % per_id:08X}"


def parse_segment_name(name: str, segment_bytes: int) -> tuple[int, int]:
    """Parse the timeline and the start LSN from a segment file's name."""
    timeline, high, low = (int(name[at : at + 8], 16) for at in (0, 8, 16))
    return timeline, (high << 32) + low * segment_bytes


def count_used_bytes(wal: bytes) -> int:
    """Return the length of some WAL without the pages of zeros that follow an early segment switch."""
    zeros = bytes(8192)
    size = len(wal)
    while wal.endswith(zeros, 0, size):
        size -= len(zeros)
    return size


def check_segment_bytes(size: int, subject: str) -> int:
    """Return `size` if it is a valid WAL segment size; raise CorruptCopy otherwise.

    Source: https://www.postgresql.org/docs/18/app-initdb.html (--wal-segsize: a power of 2 from 1 to 1024 megabytes)
    """
    if size not in _SEGMENT_BYTES:
        cause = (
            f"the data declares WAL segments of {size:,} bytes, but the size must be a power of two from 1 MiB to 1 GiB"
        )
        raise CorruptCopy("read", subject, cause, "The data is damaged. Use another copy of this backup or WAL file.")
    return size


def read_header(data: bytes, subject: str) -> SegmentHeader:
    """Parse the first page header of a segment; raise CorruptCopy if it is invalid."""
    if len(data) >= _LONG_HEADER.size:
        _, info, timeline, begins, _, system_id, segment_bytes, _ = _LONG_HEADER.unpack_from(data)
        if info & _LONG and segment_bytes in _SEGMENT_BYTES and begins % segment_bytes == 0:
            return SegmentHeader(str(system_id), timeline, begins, segment_bytes)
    hint = "The file was not archived. Check that it comes from pg_wal."
    raise CorruptCopy("read", subject, "the file does not start with a WAL segment header", hint)


def read_system_id(data_directory: Path) -> str:
    """Read the system identifier of a data directory; raise NotFound if it has no control file."""
    try:
        with (data_directory / "global" / "pg_control").open("rb") as file:
            return str(int.from_bytes(file.read(8), "little"))
    except FileNotFoundError:
        hint = "archive_command runs in the data directory, and %p is relative to it. Pass %p unchanged."
        raise NotFound(
            "read",
            str(data_directory),
            "the directory has no global/pg_control, so it is not a PostgreSQL data directory",
            hint,
        ) from None


def read_segment_file(path: Path) -> tuple[SegmentHeader, bytes]:
    """Read a segment file, and check it against its name.

    Raises:
        CorruptCopy: its name, header and size are inconsistent.
        NotFound: the file does not exist.
    """
    try:
        check_segment_bytes(path.stat().st_size, str(path))
        data = path.read_bytes()
    except FileNotFoundError:
        hint = "In archive_command, pass the path that PostgreSQL substitutes for %p."
        raise NotFound("read", str(path), "there is no such file", hint) from None
    header = read_header(data, str(path))
    expected = segment_name(header.timeline, header.begins, header.segment_bytes)
    # After a promotion, the new timeline's first segment starts with pages of the previous timeline.
    if len(data) != header.segment_bytes or expected[8:] != path.name[8:] or header.timeline > int(path.name[:8], 16):
        cause = (
            f"the WAL file does not match its header: the header says {expected} of {header.segment_bytes} bytes, and "
            f"the file has {len(data)} bytes"
        )
        raise CorruptCopy(
            "read",
            str(path),
            cause,
            "The file was not archived. Check that it is a complete WAL segment with its original name.",
        )
    return header, data


def _quote_setting(name: str, setting: str) -> sql.Composable:
    """Quote a setting's value for ALTER SYSTEM.

    The items of a list of directories or libraries are quoted separately, because PostgreSQL would treat a single
    literal as one item.
    """
    if name.endswith(("_directories", "_libraries")):
        return sql.SQL(", ").join(sql.Literal(path.strip(' "')) for path in setting.split(","))
    return sql.Literal(setting)


def _dsn(url: SecretStr) -> dict[str, Any]:
    return parse_url(url, "PostgreSQL")
