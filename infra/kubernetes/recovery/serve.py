"""Serve a recovered data directory to pg_basebackup, because an operator cannot read Tiering's backups.

The server accepts only replication, by the role and password of TIERING_HOT_PG_URL. Its own settings are on its command
line, so the copy inherits none of them.

The copy continues this server's timeline, from the segment after the one that pg_basebackup completes. So complete
segments are archived here, or the archive would have a gap, and nothing but pg_basebackup may complete one.
"""

from __future__ import annotations

import argparse
import re
import shutil
import signal
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import TextIO

import psycopg2
from psycopg2.extensions import encrypt_password, parse_dsn

from tiering.backup import MAIN, open_catalogue, push_wal_file
from tiering.embedded import ProcessIdentity, ServerCommand, find_postgres_bin, is_running, spawn, stop_process
from tiering.settings import load_settings
from tiering.stores.postgres.restore_settings import ISOLATION

POLL_SECONDS = 0.5
STOP_SECONDS_MAX = 20.0
POLL_REFUSAL = re.compile("system is (starting up|not (yet )?accepting)|Hot standby mode is disabled")
RULES = 'local all "{user}" trust\nhost replication "{user}" all scram-sha-256\n'
SETTINGS = ISOLATION | {
    "archive_mode": "on",  # without a command, this marks complete segments and keeps them
    "archive_timeout": "0",
    "autovacuum": "off",
    "checkpoint_completion_target": "0",  # the operator does not ask for a fast checkpoint
    "huge_pages": "off",
    "log_min_messages": "error",
    "shared_buffers": "128MB",
    "shared_preload_libraries": "",
    "session_preload_libraries": "",
    "lc_messages": "C",
    "ssl": "off",
}


def start_server(data: Path, private_dir: Path, user: str, listen: str, port: str) -> ProcessIdentity:
    """Start PostgreSQL, with its socket, its rules and the file `log` in `private_dir`."""
    shutil.chown(private_dir, data.stat().st_uid)
    rules = private_dir / "pg_hba.conf"
    rules.write_text(RULES.format(user=user))
    settings = SETTINGS | {"listen_addresses": listen, "port": port, "hba_file": str(rules)}
    settings |= {"unix_socket_directories": str(private_dir), "external_pid_file": str(private_dir / "pid")}
    arguments = [str(find_postgres_bin() / "postgres"), "-D", str(data)]
    arguments += [f"--{name}={value}" for name, value in settings.items()]
    return spawn(ServerCommand("postgres", arguments, private_dir / "log", {}, data, unprivileged=True))


def set_password(login: dict[str, str], private_dir: Path, port: str) -> bool:
    """Give the role today's password, which may be newer than the target. Return False during the replay."""
    try:
        connection = psycopg2.connect(host=str(private_dir), port=port, user=login["user"], dbname=login["dbname"])
    except psycopg2.OperationalError as exc:
        if "FATAL" in str(exc) and not POLL_REFUSAL.search(str(exc)):
            raise
        return False
    with closing(connection), connection, connection.cursor() as cursor:
        verifier = encrypt_password(login["password"], login["user"], connection, "scram-sha-256")
        cursor.execute("ALTER ROLE CURRENT_USER PASSWORD %s", (verifier,))
    return True


def archive_segments(data: Path) -> None:
    """Store the WAL files that the server has completed."""
    for status in sorted(
        data.glob("pg_wal/archive_status/*.ready"), key=lambda file: ("history" not in file.name, file)
    ):
        push_wal_file(open_catalogue(for_transfer=True), MAIN, data / "pg_wal" / status.stem)
        status.rename(status.with_suffix(".done"))


def relay_log(log: TextIO) -> None:
    """Print the server's new messages, except its refusals of our polls."""
    for line in log.readlines():
        if not POLL_REFUSAL.search(line):
            print(line, end="", flush=True)


def serve(data: Path, private_dir: Path, listen: str, port: str) -> None:
    """Wait for the directory, and run a server on it until that stops."""
    login = parse_dsn(load_settings().hot_pg_url.get_secret_value())
    ready = data.with_suffix(".ready")
    ready.unlink(missing_ok=True)
    print(f"waiting for `tiering recover --to TIME --into postgresql={data}`", flush=True)
    while not (data / "PG_VERSION").exists():  # `recover` moves the complete directory here
        time.sleep(POLL_SECONDS)

    server = start_server(data, private_dir, login["user"], listen, port)
    with (private_dir / "log").open(errors="replace") as log:
        try:
            while is_running(server):
                relay_log(log)
                if not ready.exists() and set_password(login, private_dir, port):
                    ready.touch()
                    print("ready for pg_basebackup", flush=True)
                archive_segments(data)
                time.sleep(POLL_SECONDS)
        finally:
            ready.unlink(missing_ok=True)
            # A clean shutdown would complete the segment that the copy is writing.
            stop_process(server, signal.SIGQUIT, STOP_SECONDS_MAX)
            relay_log(log)


def main() -> None:
    """Serve until SIGTERM."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--listen", default="127.0.0.1")
    parser.add_argument("--port", default="5432")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with tempfile.TemporaryDirectory() as private_dir:
        serve(options.data, Path(private_dir), options.listen, options.port)
    sys.exit("PostgreSQL has stopped; the lines above say why")


if __name__ == "__main__":
    main()
