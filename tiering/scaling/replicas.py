"""The replicas of PostgreSQL in each kind of installation: how they come and go, are measured, and are noted."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from statistics import fmean

from pydantic import SecretStr

from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.progress import measure_work
from tiering.embedded.stack import REGIONS
from tiering.embedded.state import write_private
from tiering.scaling.notes import Notes
from tiering.scaling.operated import Operated
from tiering.scaling.plan.decide import GAP_MAX
from tiering.scaling.stores.ledger import keep_note, recall_note
from tiering.settings import Settings
from tiering.stores.operators.opening import open_postgres_operator
from tiering.stores.operators.port import PostgresOperator
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import directory_of

NOTE = "scaling-postgres.json"
LOOK_SECONDS = 1.0
"""So long is measured where nothing was noted lately."""


@dataclass(frozen=True, slots=True)
class ProcessorUse:
    """What one server that reads are for takes of its machine's or pod's processors.

    Attributes:
        reader: its name.
        used: as a share of all of them.
    """

    reader: str
    used: float


@dataclass(frozen=True, slots=True)
class Reading:
    """Processor seconds that servers had used at a moment of the machine's clock.

    Attributes:
        clock: in seconds since the machine began.
        seconds: of each server by its name and its process.
    """

    clock: float
    seconds: dict[str, float]


class EmbeddedPostgres:
    """The embedded stack's PostgreSQL as an `Executor`: a node is a replica, and the primary is none."""

    def __init__(self, url: SecretStr) -> None:
        self.stack = Stack(_find_stack(url), services={"postgres"})
        self._file = self.stack.directory / NOTE
        self._reading: Reading | None = None

    def alone(self) -> AbstractContextManager[None]:
        """See `Executor.alone`."""
        return self.stack.state.locked("scaling-postgres")

    def hindrance(self) -> str:
        """Name further regions: one may take over, and replicas would go on following the former primary."""
        is_copied = self.stack.regions() or self.stack.directory.parent.name == REGIONS
        return "a further region follows this PostgreSQL" if is_copied else ""

    def count(self) -> int:
        """Count the replicas that there are to be."""
        return self.stack.replicas.count

    def add(self, nodes: int = 1) -> None:
        """Copy the primary, and let the copies follow."""
        self.stack.set_replicas(self.count() + nodes)

    def remove(self, nodes: int = 1) -> None:
        """End the newest replicas, with their slots and files."""
        self.stack.set_replicas(self.count() - nodes)

    def is_settled(self) -> bool:
        """Tell whether every replica follows, and nothing is left of others."""
        return self.stack.replicas.are_settled()

    def settle(self) -> None:
        """Start what does not run, and clear away what is left of others."""
        self.stack.up()

    def measure(self, now: datetime) -> tuple[tuple[ProcessorUse, ...], float | None]:
        """Measure each reader, and all together: they share one machine."""
        try:
            told = json.loads(self.recall())["reading"]
            earlier = Reading(float(told["clock"]), dict(told["seconds"]))
        except (ValueError, KeyError, TypeError):  # none, or another version's
            earlier = None
        use, self._reading = _measure(self.stack, earlier)
        return use, sum(one.used for one in use)

    def recall(self) -> str:
        """Read what was noted, in a file of the stack."""
        return self._file.read_text() if self._file.exists() else ""

    def keep(self, notes: Notes) -> None:
        """Note samples, and the reading that the next one is measured from."""
        reading = asdict(self._reading) if self._reading else None
        write_private(self._file, json.dumps(json.loads(notes.as_text()) | {"reading": reading}))


class OperatedPostgres(Operated):
    """The replicas of CloudNativePG or Aurora. Notes are in the ledger's database, which every worker reaches."""

    def __init__(self, operator: PostgresOperator, ledger_url: SecretStr) -> None:
        super().__init__(operator)
        self._measure_readers, self._ledger = operator.measure_readers, Postgres(ledger_url, "warm")

    def measure(self, now: datetime) -> tuple[tuple[ProcessorUse, ...], float | None]:
        """Measure each reader, and their mean: each has processors of its own. None: nothing is known of any."""
        use = tuple(ProcessorUse(*reader) for reader in self._measure_readers(now).items())
        return use, fmean(one.used for one in use) if use else None

    def recall(self) -> str:
        """Read what was noted."""
        with closing(self._ledger):
            return recall_note(self._ledger, NOTE)

    def keep(self, notes: Notes) -> None:
        """Note samples."""
        with closing(self._ledger):
            keep_note(self._ledger, NOTE, notes.as_text())


Replicas = EmbeddedPostgres | OperatedPostgres


def open_replicas(settings: Settings) -> Replicas:
    """Find what can scale the hot PostgreSQL: its operator, or the stack whose files are where the server says."""
    if settings.hot_pg_operator:
        return OperatedPostgres(open_postgres_operator(settings.hot_pg_operator), settings.warm_pg_url)
    return EmbeddedPostgres(settings.hot_pg_url)


def _find_stack(url: SecretStr) -> Path:
    with closing(Postgres(url, "postgresql/main")) as database:
        data = directory_of(database)
    if data is None or data.name != "postgres" or not os.access(data.parent / "stack.json", os.W_OK):
        hint = "Set TIERING_HOT_PG_OPERATOR, or add replicas with the tools of its installation."
        raise errors.Unsupported("scale", "PostgreSQL", "it is not the embedded stack's of this machine", hint)
    return data.parent


def _measure(stack: Stack, earlier: Reading | None) -> tuple[tuple[ProcessorUse, ...], Reading]:
    """Measure since the earlier reading; where that is of other servers, too old or too new, for a moment from now."""
    reading = _read(stack)
    if (
        earlier is None
        or earlier.seconds.keys() != reading.seconds.keys()
        or not LOOK_SECONDS <= reading.clock - earlier.clock <= GAP_MAX.total_seconds()
    ):
        time.sleep(LOOK_SECONDS)
        earlier, reading = reading, _read(stack)
    return tuple(shares(earlier, reading, os.cpu_count() or 1)), reading


def shares(earlier: Reading, later: Reading, processors: int) -> Iterator[ProcessorUse]:
    """Say what each server took between two readings."""
    whole = max(later.clock - earlier.clock, 1e-3) * processors
    for server, seconds in later.seconds.items():
        # Less than before: a process ended between being counted and its parent's hearing of it.
        worked = max(0.0, seconds - earlier.seconds.get(server, seconds))
        yield ProcessorUse(server.partition(" ")[0], min(1.0, worked / whole))


def _read(stack: Stack) -> Reading:
    names = [replica.name for replica in stack.replicas.wanted()] or [stack.postgres.name]
    servers = {name: process for name in names if (process := stack.state.process(name))}
    seconds = {f"{name} {one.pid}/{one.started}": measure_work([one.pid])[0] for name, one in servers.items()}
    return Reading(time.monotonic(), seconds)
