"""Add or remove PostgreSQL read replicas according to CPU use.

For autoscaling, each replica counts as one node. The primary is not counted.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from statistics import fmean
from typing import override

from pydantic import SecretStr

from tiering import errors
from tiering.embedded import REGIONS, REPLICAS_MAX, Stack, measure_work, write_private
from tiering.model.scaling import Action, Decision, Sample, Scaled, ScalingState
from tiering.scaling.plan.decide import GAP_MAX, decide_scaling
from tiering.scaling.store import (
    NodeScaler,
    OperatedNodes,
    ScaledStore,
    ScalingHistory,
    ScalingStatus,
    busy_reason,
    read_policy,
)
from tiering.settings import Settings
from tiering.stores.ledger.notes import put_note, read_note
from tiering.stores.operators.opening import open_postgres_operator
from tiering.stores.operators.port import PostgresOperator
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import data_directory

HISTORY_NAME = "scaling-postgres.json"
MEASURE_SECONDS = 1.0
"""How long CPU use is measured if there is no recent reading to compare with."""


@dataclass(frozen=True, slots=True)
class CpuUse:
    """The fraction of its machine's or pod's CPUs that a replica or the primary uses."""

    reader: str
    used: float


@dataclass(frozen=True, slots=True)
class CpuReading:
    """Cumulative CPU seconds by server name and process, at an instant of the monotonic clock."""

    clock: float
    seconds: dict[str, float]


class PostgresStore(ScaledStore):
    """The hot tier's PostgreSQL, whose read replicas are scaled through an operator or as embedded servers.

    Raises:
        Unsupported: No operator is configured, and the server is not an embedded server on this machine.
    """

    name = "PostgreSQL"
    noun = "replica"
    samples_while_blocked = True
    nodes: EmbeddedReplicas | OperatedReplicas

    def __init__(self, settings: Settings) -> None:
        policy, self._is_automatic = read_policy(settings, Scaled.POSTGRESQL)
        if settings.hot_pg_operator:
            self.nodes = OperatedReplicas(open_postgres_operator(settings.hot_pg_operator), settings.warm_pg_url)
        else:
            self.nodes = EmbeddedReplicas(settings.hot_pg_url)
            nodes_min = min(policy.nodes_min, REPLICAS_MAX)
            nodes_max = min(policy.nodes_max, REPLICAS_MAX)
            policy = replace(policy, nodes_min=nodes_min, nodes_max=nodes_max)
        self.policy = policy
        self.nodes_min = policy.nodes_min if self._is_automatic else 0

    @override
    def evaluate(self, now: datetime) -> tuple[ScalingStatus, ScalingHistory]:
        count = self.nodes.count()
        history = ScalingHistory.from_json(self.nodes.load(), now)
        use, used = self.nodes.measure(now)
        if used is not None:
            history = history.with_sample(Sample(now, used, count))
        decision = self._decide(history, count, now)
        return ScalingStatus(self.policy, self._is_automatic, count, use, used, history.changed_at, decision), history

    def _decide(self, history: ScalingHistory, count: int, now: datetime) -> Decision:
        if not self._is_automatic:
            return Decision(Action.STAY, count, f"the policy file has no auto_scaling.{Scaled.POSTGRESQL}")
        # Below the minimum, all missing replicas are added at once and the cooldown does not apply.
        is_short = count < self.nodes_min
        state = ScalingState(
            count, None if is_short else history.changed_at, busy_reason(self.nodes), self.nodes.may_scale_in
        )
        decision = decide_scaling(history.samples, self.policy, state, now)
        return replace(decision, nodes=self.nodes_min) if is_short and decision.action is Action.OUT else decision

    @override
    def require_capacity(self, count: int) -> None:
        """Do nothing, because every PostgreSQL replica holds all the data, however many replicas there are."""

    @override
    def save(self, history: ScalingHistory) -> None:
        self.nodes.save(history)


class EmbeddedReplicas(NodeScaler):
    """Scales the read replicas of the embedded PostgreSQL, keeping the scaling history in a local file."""

    def __init__(self, url: SecretStr) -> None:
        with closing(Postgres(url, "postgresql/main")) as database:
            data = data_directory(database)
        if data is None or data.name != "postgres" or not os.access(data.parent / "stack.json", os.W_OK):
            hint = "Set TIERING_HOT_PG_OPERATOR, or add replicas with your installation's own tools."
            raise errors.Unsupported(
                "scale",
                "PostgreSQL",
                "no operator is configured, and the server is not part of an embedded stack on this machine",
                hint,
            )
        self._stack = Stack(data.parent, services={"postgres"})
        self._file = self._stack.directory / HISTORY_NAME
        self._reading: CpuReading | None = None

    @override
    def lock(self) -> AbstractContextManager[None]:
        return self._stack.state.hold_lock("scaling-postgres")

    @override
    def blocking_reason(self) -> str:
        if paused := [name for name in self._stack.state.paused_servers() if name in self._stack.servers()]:
            return f"{paused[0]} was stopped with `tiering stack stop {paused[0]}`"
        # After a region failover, the replicas would still follow the former primary.
        is_replicated = self._stack.regions() or self._stack.directory.parent.name == REGIONS
        return "this PostgreSQL is replicated across regions" if is_replicated else ""

    @override
    def count(self) -> int:
        return self._stack.replicas.count

    @override
    def resize(self, nodes: int) -> None:
        self._stack.set_replicas(nodes)

    @override
    def is_settled(self) -> bool:
        return self._stack.replicas.are_settled()

    @override
    def settle(self) -> None:
        self._stack.up()

    def measure(self, now: datetime) -> tuple[tuple[CpuUse, ...], float | None]:
        """Return each server's CPU use since the last saved reading, and their sum, as they share one machine."""
        try:
            saved = json.loads(self.load())["reading"]
            earlier = CpuReading(float(saved["clock"]), dict(saved["seconds"]))
        except ValueError, KeyError, TypeError:  # missing, or written by another version
            earlier = None
        self._reading = self._read_cpu()
        if (
            earlier is None
            or earlier.seconds.keys() != self._reading.seconds.keys()
            or not MEASURE_SECONDS <= self._reading.clock - earlier.clock <= GAP_MAX.total_seconds()
        ):
            time.sleep(MEASURE_SECONDS)
            earlier = self._reading
            self._reading = self._read_cpu()
        use = tuple(cpu_use(earlier, self._reading, os.cpu_count() or 1))
        return use, sum(reader.used for reader in use)

    def _read_cpu(self) -> CpuReading:
        names = [server.name for server in (*self._stack.replicas.list_configured(), self._stack.postgres)]
        servers = {name: process for name in names if (process := self._stack.state.process(name))}
        seconds = {f"{name} {proc.pid}/{proc.started}": measure_work([proc.pid])[0] for name, proc in servers.items()}
        return CpuReading(time.monotonic(), seconds)

    def load(self) -> str:
        """Return the saved history as JSON, or an empty string."""
        return self._file.read_text() if self._file.exists() else ""

    def save(self, history: ScalingHistory) -> None:
        """Save the scaling history, along with the CPU reading that the next measurement starts from."""
        write_private(self._file, history.to_json(reading=asdict(self._reading) if self._reading else None))


class OperatedReplicas(OperatedNodes):
    """Scales the read replicas of CloudNativePG or Aurora.

    The scaling history is kept in the database with Tiering's metadata, which every worker can reach.
    """

    def __init__(self, operator: PostgresOperator, ledger_url: SecretStr) -> None:
        super().__init__(operator)
        self._measure_readers = operator.measure_readers
        self._measure_primary = operator.measure_primary
        self._ledger = Postgres(ledger_url, "warm")

    def measure(self, now: datetime) -> tuple[tuple[CpuUse, ...], float | None]:
        """Return each server's CPU use, and the overall utilization on which scaling is decided.

        The overall value is the replicas' mean or the primary's use, whichever is higher. It is None if the replicas
        have no metrics, so that an idle primary does not cause a busy replica to be removed.
        """
        readers = self._measure_readers(now)
        primary = self._measure_primary(now)
        use = tuple(CpuUse(*server) for server in (readers | primary).items())
        return use, max([fmean(readers.values()), *primary.values()]) if readers else None

    def load(self) -> str:
        """Return the saved history as JSON, or an empty string."""
        with closing(self._ledger), self._ledger.transaction("read", HISTORY_NAME, read_only=True) as connection:
            return read_note(connection, HISTORY_NAME)

    def save(self, history: ScalingHistory) -> None:
        """Save the history."""
        with closing(self._ledger), self._ledger.transaction("save", HISTORY_NAME) as connection:
            put_note(connection, HISTORY_NAME, history.to_json())


def cpu_use(earlier: CpuReading, later: CpuReading, cpus: int) -> Iterator[CpuUse]:
    """Yield each server's CPU use between two readings."""
    available = max(later.clock - earlier.clock, 1e-3) * cpus
    for server, seconds in later.seconds.items():
        # The total drops if a child process has exited and its parent has not reaped it yet.
        consumed = max(0.0, seconds - earlier.seconds.get(server, seconds))
        yield CpuUse(server.partition(" ")[0], min(1.0, consumed / available))
