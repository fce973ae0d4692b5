"""The replicas of the stack's PostgreSQL: standbys on this machine that share its reads, more or fewer while it runs.

Does not: start or end their processes (stack.py), or decide how many there are to be (scaling/plan/decide.py).
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from typing_extensions import override

from tiering.embedded.errors import StackError
from tiering.embedded.postgres import Postgres
from tiering.embedded.processes import Process, find_server
from tiering.embedded.progress import Progress
from tiering.embedded.standby import Standby
from tiering.embedded.state import State, write_private

REPLICAS_MAX = 5
"""Each takes one of ten connections that PostgreSQL has for followers; backups and copies need some, too."""

NAME, SLOT = "replica-", "tiering_replica_"

# Less than the primary's: all of them share the memory of one machine. Nobody takes backups from a replica.
SMALLER = """
shared_buffers = 64MB
summarize_wal = off
wal_retrieve_retry_interval = 1s
"""


class Replica(Standby):
    """One replica; in the same stack as its primary."""

    def __init__(self, state: State, primary: Postgres, number: int) -> None:
        name = f"{NAME}{number}"
        super().__init__(state, primary, lambda: state.port(primary.name), name, f"{SLOT}{number}", name)

    @override
    def _configure(self) -> None:
        super()._configure()
        with (self._data / "stack.conf").open("a") as file:
            file.write(SMALLER)

    @override
    def settle(self) -> None:
        """Tell it where the primary is by now, and wait until it follows.

        Raises:
            StackError: it does not; its log says why.
        """
        self._write_password()
        self._configure()
        with self.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute("SELECT pg_reload_conf()")
        progress = Progress(lambda: [process.pid for process in [self._state.process(self.name)] if process])
        while not self.is_following():
            if cause := progress.stalled():
                raise StackError("start", self.name, f"{cause}, and it does not follow", f"See {self._log}.")
            progress.pause()

    def is_following(self) -> bool:
        """Ask the primary whether this one gets its log now."""
        return self._ask_slot("active")

    def is_lost(self) -> bool:
        """Tell whether there is a copy which the primary keeps no log for: it could never follow again."""
        return self._data.exists() and not self._ask_slot("wal_status IS DISTINCT FROM 'lost'")

    def find_process(self) -> Process | None:
        """Find its server, also when whoever started it was killed before that was written down."""
        return find_server(self._data)

    def clear(self) -> None:
        """Forget it, which does not run any more: first its slot, for which the primary would keep its log."""
        self.drop_slot()
        shutil.rmtree(self._data, ignore_errors=True)
        self._clear_copies()
        self._state.drop_ports(self.name)

    def _ask_slot(self, what: str) -> bool:
        with self._primary.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute(f"SELECT {what} FROM pg_replication_slots WHERE slot_name = %s", (self.slot,))  # noqa: S608
            return any(row[0] for row in cursor.fetchall())


class Replicas:
    """How many there are to be, and which there are."""

    def __init__(self, state: State, primary: Postgres) -> None:
        self._state, self._primary = state, primary
        self._file: Path = state.directory / "replicas"

    @property
    def count(self) -> int:
        """How many there are to be."""
        return int(self._file.read_text()) if self._file.exists() else 0

    def set_count(self, count: int) -> None:
        """Have another number: the next `Stack.up` starts those that lack, and clears the others away."""
        write_private(self._file, f"{count}\n")

    def wanted(self) -> list[Replica]:
        """Name those that there are to be."""
        return [Replica(self._state, self._primary, number) for number in range(1, self.count + 1)]

    def unwanted(self) -> list[Replica]:
        """Find what is left of others: a process, files, or a slot. The primary is up."""
        names = [*self._state.processes(), *(place.name for place in self._state.directory.glob(f"{NAME}*"))]
        with self._primary.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute("SELECT slot_name FROM pg_replication_slots")
            names += [name for (name,) in cursor.fetchall()]
        found = {int(match[1]) for name in names if (match := re.match(rf"(?:{NAME}|{SLOT})(\d+)(?:\..*)?$", name))}
        return [Replica(self._state, self._primary, number) for number in sorted(found) if number > self.count]

    def ports(self) -> dict[str, int]:
        """Say where those are that can be read now."""
        return {one.name: self._state.port(one.name) for one in self.wanted() if one.is_following()}

    def are_settled(self) -> bool:
        """Tell whether each of them follows, and nothing is left of others."""
        return not self.unwanted() and all(replica.is_following() for replica in self.wanted())
