"""A PostgreSQL hot standby: created by pg_basebackup, fed by streaming replication, and promotable."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import override

import psycopg2

from tiering.embedded.postgres import USER, EmbeddedPostgres
from tiering.embedded.processes import chown_to_nobody, run_tool
from tiering.embedded.state import StackState, write_private

CONFIGURATION = """
hot_standby = on
hot_standby_feedback = on
wal_receiver_status_interval = 1s
primary_conninfo = 'host=127.0.0.1 port={port} user={user} passfile=''{passfile}'' application_name=''{name}'''
primary_slot_name = '{slot}'
"""

TERMINATE_MILLISECONDS_MAX = 30_000


class StandbyPostgres(EmbeddedPostgres):
    """A PostgreSQL standby that replicates a primary. Once promoted, it behaves like `EmbeddedPostgres`.

    Args:
        state: The saved state of the embedded servers that this standby belongs to.
        primary: The server to replicate.
        port: A function that returns the port at which the standby reaches the primary.
        label: The standby's application_name on the primary.
        slot: The replication slot that retains WAL for the standby.
        name: The name used for the standby's process, port, log and data directory.
    """

    def __init__(
        self,
        state: StackState,
        primary: EmbeddedPostgres,
        port: Callable[[], int],
        label: str,
        slot: str,
        name: str = "postgres",
    ) -> None:
        super().__init__(state, name)
        self._primary = primary
        self._primary_port = port
        self._label = label
        self.slot = slot
        self._passfile = state.directory / "postgres.pass"
        self._backup_label = f"{slot}_copy"  # the application_name of pg_basebackup

    @override
    def prepare(self) -> None:
        self._write_password()
        super().prepare()

    @override
    def _configuration(self) -> str:
        passfile = str(self._passfile).replace("'", "''''")
        return super()._configuration() + CONFIGURATION.format(
            port=self._primary_port(), user=USER, passfile=passfile, name=self._label, slot=self.slot
        )

    def _write_password(self) -> None:
        password = self._state.secret("postgres").replace("\\", "\\\\").replace(":", "\\:")
        write_private(self._passfile, f"127.0.0.1:*:*:{USER}:{password}\n")
        chown_to_nobody([self._passfile])

    @override
    def is_ready(self) -> bool:
        """Return whether the standby accepts connections, which means that it has reached a consistent state."""
        try:
            return bool(self.query("SELECT true", seconds=3))
        except psycopg2.OperationalError:
            return False

    @override
    def provision(self) -> None:
        """Create databases and roles if this standby has been promoted. Until then, they are replicated."""
        if not self.is_in_recovery():
            super().provision()

    @override
    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Change the password if this standby has been promoted. Until then, the password is replicated."""
        if not self.is_in_recovery():
            super().apply_password(notify_clients)

    def was_primary(self) -> bool:
        """Return whether the data directory has been a primary's, and so may have diverged."""
        return self._data.exists() and not (self._data / "standby.signal").exists()

    def drop_slot(self) -> None:
        """Drop the replication slot, after terminating its WAL sender and any running pg_basebackup."""
        terminate = f"""
            SELECT pg_terminate_backend(pid, {TERMINATE_MILLISECONDS_MAX}) FROM (
                SELECT pid FROM pg_stat_replication WHERE application_name = %s
                UNION ALL SELECT active_pid FROM pg_replication_slots WHERE slot_name = %s AND active_pid IS NOT NULL
            ) AS senders"""  # noqa: S608 - a constant
        self._primary.query(terminate, self._backup_label, self.slot)
        drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s"
        self._primary.query(drop, self.slot)

    @override
    def _create_data_directory(self) -> None:
        """Create the standby's data directory, by taking a base backup into a temporary directory and renaming it.

        The replication slot retains WAL from the backup's start. pg_basebackup keeps running if its caller is killed,
        so any pg_basebackup left from an earlier attempt is disconnected first. Each attempt has its own directory,
        because a disconnected pg_basebackup deletes its directory shortly afterwards.
        """
        self.drop_slot()
        self._primary.query("SELECT pg_create_physical_replication_slot(%s, true)", self.slot)
        self._remove_partial_backups()
        new_dir = self._data.with_name(f"{self.name}.{secrets.token_hex(4)}.new")
        new_dir.mkdir(mode=0o700)
        chown_to_nobody([new_dir])
        arguments: list[str | Path] = [self.bin / "pg_basebackup", "-h", "127.0.0.1", "-p", str(self._primary_port())]
        arguments += ["-U", USER, "-w", "-D", new_dir, "-X", "stream", "-c", "fast", "-S", self.slot]
        run_tool(
            self._command("pg_basebackup", arguments, PGPASSFILE=str(self._passfile), PGAPPNAME=self._backup_label)
        )
        (new_dir / "standby.signal").touch()
        chown_to_nobody([new_dir / "standby.signal"])
        new_dir.rename(self._data)

    def _remove_partial_backups(self) -> None:
        for leftover in self._data.parent.glob(f"{self.name}.*new"):
            shutil.rmtree(leftover, ignore_errors=True)
