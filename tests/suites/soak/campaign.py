"""The phases of a soak: set up, inject the faults, let the schedules catch up, and check."""

from __future__ import annotations

import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from tests.suites.soak import verdicts
from tests.suites.soak.scenario import (
    BACKUPS,
    DRILL,
    EXPIRE,
    LOG_GAPS,
    ROUND,
    ROUND_MINUTES,
    SWEEP,
    TO_WARM,
    FaultKind,
    Scenario,
)
from tests.suites.soak.stack import SupervisedInstallation
from tests.suites.soak.verdicts import BAD_STATES, Fault, Notification, Row, Run, Write
from tests.suites.soak.writers import Documents, Tables, Writer, create_tables
from tiering.config.prefect_api import UNFINISHED
from tiering.embedded.progress import WaitProgress
from tiering.errors import TieringError

POLL_SECONDS = 2
AIM_SECONDS = 60
"""How long a fault waits for a move to interrupt."""
OUTAGE_ALERTS = {FaultKind.STOP_S3: "StoreSilent (s3)", FaultKind.STOP_POSTGRES: "StoreSilent (postgresql/main)"}
"""A stopped server stays down until this alert arrives."""
IDLE_SECONDS_MAX = 420
"""Longer than the five minutes after which Prefect starts an abandoned run again."""
ROUNDS_MAX = 3
"""The rounds of the schedules in which every unit must move, and every alert resolve."""
ENDED = ("COMPLETED", *BAD_STATES)
PROBLEMS_SHOWN = 8

Check = Callable[[], Iterable[str]]


class Campaign:
    """One soak. `problems` has what each check has found."""

    def __init__(self, site: SupervisedInstallation, scenario: Scenario, inbox: list[dict[str, str]]) -> None:
        self.site = site
        self.scenario = scenario
        self.problems: dict[str, list[str]] = {}
        self.faults: list[Fault] = []
        self.runs: list[Run] = []
        self.notifications: list[Notification] = []
        self._inbox = inbox
        self._writers: list[Writer] = []
        self._rows: list[Row] = []
        self._moves: dict[str, int] = {}
        self._said_at = 0.0

    @property
    def has_passed(self) -> bool:
        return not any(self.problems.values())

    @property
    def writes(self) -> list[Write]:
        return [write for writer in self._writers for write in writer.log]

    def run(self, fault_count: int) -> None:
        if not self.check("the stack starts and takes its first backups", self._set_up):
            return
        has_recovered = self.check("it recovers from every fault", lambda: self._inject_faults(fault_count))
        if has_recovered:
            self._check_schedules()
        self.check("all tiers together equal the log", self._check_all_rows)
        self.check("the hot tier equals the log", self._check_hot_rows)
        self.check("every order has its items", lambda: verdicts.check_family(self._rows))
        self.check("only faults disturb the writers", lambda: verdicts.check_writes(self.writes, self.faults))
        self.check("fsck --deep is clean", self.site.fsck)
        if has_recovered:
            self.check("every alert resolves", lambda: self._wait_rounds(self._find_firing))
        self.check("every flow works, and only faults disturb it", self._check_runs)
        self.check("every alert has a cause", lambda: verdicts.check_causes(self.notifications, self.faults, self.runs))

    def check(self, name: str, find_problems: Check) -> bool:
        """Run a check and print its result. An exception is one of its problems, so that the other checks still run."""
        problems = self.problems.setdefault(name, [])
        try:
            problems.extend(find_problems())
        except Exception:
            problems.append(traceback.format_exc())
        result = f"FAILED ({len(problems)})" if problems else "ok"
        self._say("\n         ".join([f"{result}: {name}", *problems[:PROBLEMS_SHOWN]]))
        return not problems

    def stop(self) -> Iterator[str]:
        for writer in self._writers:
            writer.stopping.set()
        self.site.run("down")
        yield from (f"process {pid} is left" for pid in self.site.pids())

    def figures(self) -> dict[str, object]:
        figures: dict[str, object] = {"minutes_in_all": round((time.time() - self.scenario.began_at) / 60, 1)}
        for writer in self._writers:
            figures[writer.name] = _measure_writes(writer.log)
        recovered = [fault for fault in self.faults if fault.recovered_at < time.time()]
        return figures | {
            "rows_compared": len(self._rows),
            "runs": Counter(run.state for run in self.runs),
            "moves": self._moves,
            "recovery_seconds": [(fault.kind, round(fault.recovered_at - fault.released_at)) for fault in recovered],
            "notifications": Counter(notification.title for notification in self.notifications),
        }

    def _check_schedules(self) -> None:
        self._sleep_until(self.scenario.time_at(1))
        self.check("every due unit moves while late rows arrive", self._catch_up)
        self.check("the last late rows move", self._drain)
        self.check("the sweep, the backups and the drill end", lambda: self._wait(self._find_busy))

    def _set_up(self) -> Iterator[str]:
        self._say(f"starting in {self.site.directory}")
        self.site.run("stack", "up")
        create_tables(self.site, self.scenario)
        for dataset, store in (("orders", Tables), ("readings", Tables), ("clicks", Documents)):
            writer = Writer(dataset, store(self.site), self.scenario)
            writer.write_history()
            self._writers.append(writer)
        self.site.run("install")
        for writer in self._writers:
            writer.start()
        self.site.start()
        yield from self._wait(self._find_missing_backups)

    def _find_missing_backups(self) -> list[str]:
        ended = {run.deployment for run in self.site.read_runs(*BACKUPS) if run.state in ENDED}
        return [f"{name} has not run" for name in BACKUPS if name not in ended]

    def _inject_faults(self, count: int) -> Iterator[str]:
        for at, kind in self.scenario.draw_faults(count):
            self._sleep_until(at)
            if problems := self._inject(kind):
                yield from problems
                return

    def _inject(self, kind: FaultKind) -> list[str]:
        since = time.time()
        while not (open_moves := self.site.count_open_moves(since)) and time.time() < since + AIM_SECONDS:
            self._pause()
        self._say(f"fault: {kind} (units in mid-move: {open_moves})")
        fault = Fault(kind, time.time())
        self.faults.append(fault)
        self.site.inject(kind)
        if kind in OUTAGE_ALERTS:
            self.check("a stopped server is reported", lambda: self._wait_for_alert(OUTAGE_ALERTS[kind]))
        fault.released_at = time.time()
        self.site.release(kind)
        if problems := self._wait(lambda: self._find_unrecovered(fault)):
            return problems
        fault.recovered_at = time.time()
        self._say(f"recovered in {fault.recovered_at - fault.released_at:.0f} s")
        return []

    def _wait_for_alert(self, alert: str) -> list[str]:
        def find_missing() -> Iterator[str]:
            if alert not in verdicts.firing_alerts(self.notifications):
                yield f"{alert} has not arrived"

        since = time.time()
        return self._wait(find_missing, lambda: time.time() > since + verdicts.ALERT_SECONDS_MAX)

    def _find_unrecovered(self, fault: Fault) -> list[str]:
        problems = list(self.site.find_down())
        for writer in self._writers:
            if not writer.has_written_since(fault.released_at):
                problems.append(f"{writer.name} takes no writes")
        if not problems:
            self.runs = self.site.read_runs()  # Prefect must answer too
            self._repeat_interrupted()
        return problems

    def _repeat_interrupted(self) -> None:
        """Follow the alert's advice for a run that a fault has ended, if no schedule will repeat it soon."""
        latest = {run.deployment: run for run in self.site.read_runs(*BACKUPS, DRILL, LOG_GAPS)}
        for name, run in latest.items():
            if verdicts.is_interrupted(run, self.faults):
                self._submit(name)

    def _submit(self, name: str) -> None:
        self._say(f"starting {name}")
        parameters = {"quick": True} if name == DRILL else {}
        self.site.submit(name, **parameters)

    def _find_busy(self) -> Iterator[str]:
        self._repeat_interrupted()
        for run in self.site.read_runs(SWEEP, *BACKUPS, DRILL):
            if run.state in ("SCHEDULED", *UNFINISHED):
                yield f"{run.deployment} is {run.state.lower()}"

    def _catch_up(self) -> list[str]:
        if not self.site.read_runs(DRILL):  # in a short soak
            self._submit(DRILL)
        self._repeat_interrupted()
        return self._wait_rounds(lambda: verdicts.check_units(self.scenario, self.site.read_tiers()))

    def _drain(self) -> Iterator[str]:
        yield from (f"the writer of {writer.name} has died" for writer in self._writers if not writer.is_alive())
        self._stop_writers()
        for name in (TO_WARM, EXPIRE, SWEEP):
            self._submit(name)
        yield from self._wait_rounds(self._find_late_rows)

    def _stop_writers(self) -> None:
        for writer in self._writers:
            writer.stopping.set()
        self.site.wait_until(lambda: not any(writer.is_alive() for writer in self._writers), "the last statements")

    def _find_late_rows(self) -> Iterator[str]:
        units = {(dataset, self.scenario.hour_of(at)) for (dataset, _, at), _ in self.site.read_hot_rows()}
        for dataset, hour in sorted(units):
            if self.scenario.final_tier(hour) != "hot":
                yield f"hour {hour} of {dataset} has late rows"
        if self.site.sql("SELECT 1 FROM hot.order_items_late LIMIT 1"):
            yield "items have not followed their orders"
        if self.site.count_open_moves(since=0):
            yield "a move is open"
        if self.site.sql("SELECT 1 FROM tiering.move WHERE state = 'COMMITTED' AND details->>'unsettled' IS NOT NULL"):
            yield "a move has not removed its source"

    def _find_firing(self) -> list[str]:
        return [f"{alert} has not resolved" for alert in verdicts.firing_alerts(self.notifications)]

    def _check_all_rows(self) -> Iterator[str]:
        self._stop_writers()
        self._rows = self.site.read_all_rows()
        return verdicts.check_rows(self.scenario, self.writes, self._rows, ["hot", "warm", "cold"])

    def _check_hot_rows(self) -> Iterator[str]:
        return verdicts.check_rows(self.scenario, self.writes, self.site.read_hot_rows(), ["hot"])

    def _check_runs(self) -> Iterator[str]:
        self.runs = self.site.read_runs()
        self._moves = self.site.count_moves()
        return verdicts.check_runs(self.runs, self.faults)

    def _wait_rounds(self, find_problems: Check) -> list[str]:
        """Like `_wait`, but also give up when every deployment of the round has had `ROUNDS_MAX` more runs."""
        since = time.time()

        def is_over() -> bool:
            if time.time() < since + (ROUNDS_MAX - 1) * ROUND_MINUTES * 60:  # spares the server the requests
                return False
            runs = [run for run in self.site.read_runs(*ROUND) if run.due_at > since]
            counts = Counter(run.deployment for run in runs if run.state in ENDED)
            return all(counts[name] >= ROUNDS_MAX for name in ROUND)

        return self._wait(find_problems, is_over)

    def _wait(self, find_problems: Check, is_over: Callable[[], bool] = lambda: False) -> list[str]:
        """Wait until a check finds nothing. Return its problems if the stack makes no more progress."""
        progress = WaitProgress(self.site.pids, idle_seconds_max=IDLE_SECONDS_MAX)
        while True:
            try:
                is_last = is_over()
                problems = list(find_problems())
                if is_last or not problems:
                    return problems
            except TieringError as exc:  # Prefect does not answer
                problems = [str(exc)]
            for _ in range(2):
                if cause := progress.stall_reason():
                    return [cause, *problems]
                self._pause(f"; waiting, because {problems[0]}")

    def _sleep_until(self, at: float) -> None:
        while time.time() < at:
            self._pause()

    def _pause(self, reason: str = "") -> None:
        """Sleep for a moment, collect the notifications, and print a line at least once a minute."""
        time.sleep(POLL_SECONDS)
        self.site.update_policy()
        for message in self._inbox[len(self.notifications) :]:
            self.notifications.append(Notification(time.time(), message["title"], message["message"]))
            self._say("\n         ".join([f"notification: {message['title']}", *message["message"].splitlines()]))
        if time.time() > self._said_at + 60:
            hour = self.scenario.hour_at(time.time())
            self._say(f"hour {hour} of {self.scenario.last_hour}, {len(self.writes):,} statements{reason}")

    def _say(self, text: str) -> None:
        self._said_at = time.time()
        minutes, seconds = divmod(int(self._said_at - self.scenario.began_at), 60)
        print(f"{minutes:3}:{seconds:02} {text}", flush=True)


def _measure_writes(writes: Sequence[Write]) -> dict[str, float]:
    figures = {
        "statements": len(writes),
        "matched_nothing": sum(write.matched == 0 for write in writes),
        "errors": sum(write.matched is None for write in writes),
    }
    seconds = sorted(write.ended_at - write.began_at for write in writes if write.matched is not None) or [0.0]
    for name, share in (("p50_ms", 0.5), ("p99_ms", 0.99), ("max_ms", 1)):
        figures[name] = round(1000 * seconds[int(share * (len(seconds) - 1))], 1)
    return figures
