"""An installation under `tiering up --foreground`: how to break it, and how to read its state."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from deployments.runs import WORKER_LABEL
from deployments.runtime import bringup
from tests.suites.faults.power_cuts import CrashableInstallation
from tests.suites.soak.scenario import FaultKind, Scenario
from tests.suites.soak.verdicts import Row, Run
from tests.support.wait import run_program
from tiering.embedded.processes import ServerCommand, is_running, send_signal, spawn
from tiering.launch import command_of

KILLED = {FaultKind.KILL_WORKER: bringup.WORKER, FaultKind.KILL_POSTGRES: "postgres", FaultKind.KILL_S3: "s3"}
STOPPED = {FaultKind.STOP_POSTGRES: "postgres", FaultKind.STOP_S3: "s3"}
SELECT_ROWS = "SELECT '{0}' AS dataset, id, extract(epoch FROM {1})::bigint AS seconds, amount FROM {0}"


class SupervisedInstallation(CrashableInstallation):
    def __init__(self, directory: Path, scenario: Scenario, webhook_port: int) -> None:
        super().__init__(directory)
        self.logs = self.stack.directory / "logs"
        self._scenario = scenario
        self._starts = 0
        self._deployments: dict[str, str] = {}
        self.update_policy()
        with (directory / ".env").open("a") as settings:
            settings.write(f"TIERING_NOTIFY_URLS=json://127.0.0.1:{webhook_port}/\n")

    def update_policy(self) -> None:
        file = self.directory / "deployments" / "policies.yaml"
        text = self._scenario.policy(time.time())
        if not file.exists() or file.read_text() != text:
            file.with_suffix(".new").write_text(text)
            file.with_suffix(".new").replace(file)

    def start(self) -> None:
        """Start the supervisor, and wait until it has started the rest."""
        self._starts += 1
        log = self.logs / f"supervisor-{self._starts}.log"
        command = command_of("tiering.cli", "up", "--foreground")
        supervisor = spawn(ServerCommand("supervisor", command, log, self.environment, self.directory))
        self.wait_until(lambda: "supervising" in log.read_text() or not is_running(supervisor), "the supervisor")
        assert is_running(supervisor), log.read_text()
        self._deployments = {entry["id"]: name for name, entry in self.api.own_deployments_by_name().items()}

    def inject(self, kind: FaultKind) -> None:
        if kind in KILLED:
            process = self.stack.state.process(KILLED[kind])
            assert is_running(process), f"{KILLED[kind]} has died by itself"
            send_signal(process, signal.SIGKILL)
            self.wait_until(lambda: not is_running(process), f"{KILLED[kind]} to die")
        elif kind in STOPPED:
            self.run("stack", "stop", STOPPED[kind])
        elif kind is FaultKind.KILL_STACK:
            self.cut_power()
        else:
            self.run("down")

    def release(self, kind: FaultKind) -> None:
        """Do what an operator or systemd would. A killed process is left to the supervisor."""
        if kind in STOPPED:
            self.run("stack", "start", STOPPED[kind])
        elif kind not in KILLED:
            self.start()

    def find_down(self) -> Iterator[str]:
        state = self.stack.state
        yield from (f"{name} is down" for name in state.expected_processes() if not is_running(state.process(name)))
        if state.is_locked():
            yield "the stack is starting"

    def read_runs(self, *deployments: str) -> list[Run]:
        """Read the runs that have come due, of these deployments or of all, in the order of their last change."""
        ids = [key for key, name in self._deployments.items() if name in deployments or not deployments]
        filters = {"deployment_id": {"any_": ids}, "expected_start_time": {"before_": datetime.now(UTC).isoformat()}}
        runs = []
        for entry in self.api.read_all("flow_runs", flow_runs=filters):
            state = entry["state"]
            due_at = datetime.fromisoformat(entry["expected_start_time"]).timestamp()
            changed_at = datetime.fromisoformat(state["timestamp"]).timestamp()
            deployment = self._deployments[entry["deployment_id"]]
            worker = entry["labels"].get(WORKER_LABEL, "")
            runs.append(Run(deployment, state["type"], due_at, changed_at, state["message"] or "", worker))
        return sorted(runs, key=lambda run: run.changed_at)

    def read_tiers(self) -> dict[tuple[str, int], str]:
        units = self.sql("SELECT dataset, extract(epoch FROM begin_at)::bigint, tier FROM tiering.unit")
        return {(dataset, self._scenario.hour_of(begin)): tier for dataset, begin, tier in units}

    def count_open_moves(self, since: float) -> int:
        statement = """SELECT count(*) FROM tiering.move
            WHERE state IN ('SEALED', 'COPIED', 'VERIFIED') AND changed_at > to_timestamp(%s)"""
        return self.sql(statement, [since])[0][0]

    def count_moves(self) -> dict[str, int]:
        statement = """SELECT transition, count(*) FROM tiering.move
            WHERE state IN ('COMMITTED', 'RECLAIMED') GROUP BY 1
            UNION ALL SELECT 'swept copies', count(reclaimed_at) FROM tiering.trash"""
        return dict(self.sql(statement))

    def read_all_rows(self) -> list[Row]:
        selects = [SELECT_ROWS.format(dataset, "created_at") for dataset in ("orders", "readings", "clicks")]
        selects.append(SELECT_ROWS.format("order_items", "orders_created_at"))
        answer = json.loads(self.run("query", " UNION ALL ".join(selects), "--json").stdout)
        return [(tuple(key), amount) for *key, amount in answer["rows"]]

    def read_hot_rows(self) -> list[Row]:
        """Read what the application sees."""
        selects = [SELECT_ROWS.format(dataset, "created_at") for dataset in ("orders", "readings")]
        selects.append(SELECT_ROWS.format("order_items", "(SELECT created_at FROM orders WHERE id = order_id)"))
        rows = [(tuple(key), amount) for *key, amount in self.sql(" UNION ALL ".join(selects))]
        with self.mongo() as database:
            for click in database.clicks.find():
                rows.append((("clicks", click["_id"], int(click["created_at"].timestamp())), click["amount"]))
        return rows

    def fsck(self) -> Iterator[str]:
        done = run_program(command_of("tiering.cli", "fsck", "--deep", "--json"), self.directory, self.environment)
        if done.returncode:
            yield done.stdout + done.stderr
