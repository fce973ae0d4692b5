"""Run read replicas of the embedded PostgreSQL server. Replicas can be added and removed while the server runs.

`Stack` starts and stops their processes, and the package `scaling` decides how many are needed.
"""

from __future__ import annotations

import re
import shutil
from typing import override

from tiering.embedded.errors import StackError
from tiering.embedded.postgres import EmbeddedPostgres
from tiering.embedded.processes import ProcessIdentity, find_server
from tiering.embedded.progress import WaitProgress
from tiering.embedded.standby import StandbyPostgres
from tiering.embedded.state import StackState, write_private

REPLICAS_MAX = 5
"""The maximum number of replicas. Each uses one of ten WAL senders, which backups and other regions also need."""

NAME = "replica-"
SLOT = "tiering_replica_"

# Replicas share the machine's memory with the primary, and backups are never taken from them.
OVERRIDES = """
shared_buffers = 64MB
summarize_wal = off
wal_retrieve_retry_interval = 1s
"""


class ReadReplica(StandbyPostgres):
    """An embedded PostgreSQL read replica that runs on the same machine as its primary."""

    def __init__(self, state: StackState, primary: EmbeddedPostgres, number: int) -> None:
        name = f"{NAME}{number}"
        super().__init__(state, primary, lambda: state.port(primary.name), name, f"{SLOT}{number}", name)

    @override
    def _configuration(self) -> str:
        return super()._configuration() + OVERRIDES

    @override
    def provision(self) -> None:
        """Load the primary's current port and password, and wait until the replica is streaming.

        Raises:
            StackError: it does not start streaming; its log shows why.
        """
        self._write_password()
        (self._data / "stack.conf").write_text(self._configuration())
        self.query("SELECT pg_reload_conf()")
        if cause := WaitProgress(lambda: self._state.pids([self.name])).wait(self.is_streaming):
            raise StackError("start", self.name, f"{cause}, and the replica is not streaming WAL", f"See {self._log}.")

    def is_streaming(self) -> bool:
        """Return whether the primary is sending WAL to this replica."""
        return self._check_slot("active")

    def is_lost(self) -> bool:
        """Return whether this existing replica cannot catch up, because its replication slot is missing or invalid."""
        return self._data.exists() and not self._check_slot("wal_status IS DISTINCT FROM 'lost'")

    def find_process(self) -> ProcessIdentity | None:
        """Find the replica's server process, even if its launcher was killed before recording the process."""
        return find_server(self._data)

    def clear(self) -> None:
        """Delete a stopped replica. Its replication slot is dropped first, because the slot retains WAL on the
        primary.
        """
        self.drop_slot()
        shutil.rmtree(self._data, ignore_errors=True)
        self._remove_partial_backups()
        self._state.drop_ports(self.name)

    def _check_slot(self, condition: str) -> bool:
        statement = f"SELECT FROM pg_replication_slots WHERE slot_name = %s AND {condition}"  # noqa: S608
        return bool(self._primary.query(statement, self.slot))


class ReadReplicas:
    """Stores the configured number of PostgreSQL read replicas, and compares it with the replicas that exist."""

    def __init__(self, state: StackState, primary: EmbeddedPostgres) -> None:
        self._state = state
        self._primary = primary
        self._file = state.directory / "replicas"

    @property
    def count(self) -> int:
        """The configured number of replicas."""
        return int(self._file.read_text()) if self._file.exists() else 0

    def set_count(self, count: int) -> None:
        """Configure the number of replicas. The next `Stack.up` starts the missing ones and removes the others."""
        write_private(self._file, f"{count}\n")

    def list_configured(self) -> list[ReadReplica]:
        """Return the configured replicas."""
        return [ReadReplica(self._state, self._primary, number) for number in range(1, self.count + 1)]

    def list_surplus(self) -> list[ReadReplica]:
        """List replicas beyond the configured number that still have a process, files or a slot.

        The primary must be running.
        """
        names = [*self._state.processes(), *(path.name for path in self._state.directory.glob(f"{NAME}*"))]
        names += [name for (name,) in self._primary.query("SELECT slot_name FROM pg_replication_slots")]
        numbers = {int(match[1]) for name in names if (match := re.match(rf"(?:{NAME}|{SLOT})(\d+)(?:\..*)?$", name))}
        return [ReadReplica(self._state, self._primary, number) for number in sorted(numbers) if number > self.count]

    def ports(self) -> dict[str, int]:
        """Return the ports of the replicas that can serve reads, by name."""
        return {
            replica.name: self._state.port(replica.name) for replica in self.list_configured() if replica.is_streaming()
        }

    def are_settled(self) -> bool:
        """Return whether all configured replicas are streaming, and all removed replicas are completely gone."""
        return not self.list_surplus() and all(replica.is_streaming() for replica in self.list_configured())
