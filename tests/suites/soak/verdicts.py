"""What a soak records, and the pure checks of it. Each check yields what is wrong, in words."""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tests.suites.soak.scenario import BACKUPS, DATASETS, DEPLOYMENTS, DRILL, LOG_GAPS, FaultKind, Scenario

STACK_FAULTS = {FaultKind.KILL_STACK, FaultKind.STOP_STACK}
PROMOTIONS = {FaultKind.SWITCH_OVER, FaultKind.FAIL_OVER}
POSTGRES_FAULTS = {
    FaultKind.KILL_POSTGRES,
    FaultKind.STOP_POSTGRES,
    FaultKind.RESTART_WITHOUT_S3,
    *PROMOTIONS,
    *STACK_FAULTS,
}
S3_FAULTS = {FaultKind.KILL_S3, FaultKind.STOP_S3, FaultKind.RESTART_WITHOUT_S3, *STACK_FAULTS}
MONGO_FAULTS = {FaultKind.KILL_MONGO, *STACK_FAULTS}
CAUSES = {
    "StoreSilent (s3)": S3_FAULTS,
    "StoreSilent (postgresql/main)": POSTGRES_FAULTS,
    "ServerRestarted (postgresql/main)": POSTGRES_FAULTS,
    "ServerRestarted (mongodb/main)": MONGO_FAULTS,
    "UncleanShutdown": {FaultKind.KILL_STACK},
}
"""The alerts that faults explain. Those about a run are explained by that run."""
ALERT_SECONDS_MAX = 900
"""How long an alert may take to arrive. The monitor's timers add up to two minutes."""
BAD_STATES = {"FAILED": "RunFailed", "CRASHED": "RunCrashed"}
ARCHIVE_LAG = r"(\w+/main: (the WAL archive is \d+ bytes behind;|nothing has been archived since) [^;]*(; )?)+"
"""How `log-gaps` shows a lag of seconds, as on a slow machine. One that lasts is ArchiveGap, and fails the soak."""

RowKey = tuple[str, int, int]
"""A row's dataset, id and time."""
Row = tuple[RowKey, int]
"""A row and its amount."""


@dataclass(frozen=True)
class Write:
    """A statement and its outcome.

    Attributes:
        keys: the row that it names, and the children that are inserted or deleted with it.
        amount: their new value; None for a delete.
        matched: the count that the server acknowledged. None after an error: the write may have happened or not.
        is_young: the row was not yet due to leave the hot tier when the statement ended.
    """

    verb: str
    keys: tuple[RowKey, ...]
    amount: int | None
    matched: int | None
    is_young: bool = False
    began_at: float = 0.0
    ended_at: float = 0.0
    error: str = ""


@dataclass
class Fault:
    """A fault. From `released_at` on, the stack is free to recover."""

    kind: FaultKind
    began_at: float
    released_at: float = math.inf
    recovered_at: float = math.inf


@dataclass(frozen=True)
class Run:
    """A flow run, with the type of its state and the time since which it has been in it."""

    deployment: str
    state: str
    due_at: float
    changed_at: float
    message: str = ""
    worker: str = ""


@dataclass(frozen=True)
class Notification:
    at: float
    title: str
    body: str


def item_ids(order_id: int) -> tuple[int, int]:
    return 2 * order_id, 2 * order_id + 1


def check_rows(
    scenario: Scenario, writes: Iterable[Write], rows: Sequence[Row], tiers: Collection[str]
) -> Iterator[str]:
    """These tiers together have each row that belongs in them once, as it was last written, and no other."""
    allowed: dict[RowKey, set[int | None]] = defaultdict(lambda: {None})
    for write in writes:
        for key in write.keys:
            if scenario.final_tier(scenario.hour_of(key[2])) not in tiers:
                continue
            if write.matched is None:
                allowed[key].add(write.amount)
            elif write.matched:
                allowed[key] = {write.amount}
    amounts = dict(rows)
    counts = Counter(key for key, _ in rows)
    for key in sorted({*allowed, *amounts}):
        if counts[key] > 1:
            yield f"{key} is there {counts[key]} times"
        elif amounts.get(key) not in allowed[key]:
            yield f"{key} has {amounts.get(key)}, and the log allows {allowed[key]}"


def check_family(rows: Sequence[Row]) -> Iterator[str]:
    """An order has its items and an item its order, even after a write whose outcome is unknown."""
    expected = set()
    found = set()
    for (dataset, row_id, _), _ in rows:
        if dataset == "orders":
            expected.update(item_ids(row_id))
        elif dataset == "order_items":
            found.add(row_id)
    yield from (f"an order lacks item {item_id}" for item_id in sorted(expected - found))
    yield from (f"item {item_id} has no order" for item_id in sorted(found - expected))


def check_writes(writes: Iterable[Write], faults: Sequence[Fault]) -> Iterator[str]:
    """A statement fails only during a fault of its own server, and finds every row that is too young to move."""
    for write in writes:
        kinds = MONGO_FAULTS if write.keys[0][0] == "clicks" else POSTGRES_FAULTS
        if write.matched is None and not meets_fault(faults, kinds, write.began_at, write.ended_at):
            yield f"the {write.verb} of {write.keys[0]} failed without a fault: {write.error}"
        if write.matched == 0 and write.is_young:
            yield f"the {write.verb} of {write.keys[0]} missed a row that must be hot"


def check_units(scenario: Scenario, tiers: Mapping[tuple[str, int], str]) -> Iterator[str]:
    """Every unit is in the tier for its age. `tiers` is the ledger's, by dataset and hour."""
    for dataset in DATASETS:
        for hour in scenario.hours:
            tier = tiers.get((dataset, hour), "hot")
            if tier != scenario.final_tier(hour):
                yield f"hour {hour} of {dataset} is {tier}, not {scenario.final_tier(hour)}"


def check_runs(runs: Sequence[Run], faults: Sequence[Fault]) -> Iterator[str]:
    """Every deployment has completed a run, and only faults have ended runs otherwise."""
    completed = {run.deployment for run in runs if run.state == "COMPLETED"}
    yield from (f"{name} never completed" for name in DEPLOYMENTS if name not in completed)
    for run in runs:
        if run.deployment == LOG_GAPS and re.fullmatch(ARCHIVE_LAG, run.message):
            continue
        if run.state in BAD_STATES and not is_interrupted(run, faults):
            yield f"{run.deployment} {run.state.lower()} without a fault: {run.message}"


def check_causes(notifications: Iterable[Notification], faults: Sequence[Fault], runs: Sequence[Run]) -> Iterator[str]:
    """Each alert follows a fault that explains it."""
    for notification in notifications:
        explained = []
        for run in runs:
            if run.due_at <= notification.at and is_interrupted(run, faults):
                explained.append(f"{BAD_STATES[run.state]} ({run.deployment})")
        for alert, kinds in CAUSES.items():
            if meets_fault(faults, kinds, notification.at - ALERT_SECONDS_MAX, notification.at):
                explained.append(alert)
        if meets_fault(faults, set(FaultKind), 0, notification.at):
            explained.append("RunsLate")  # how long a fault's backlog lasts depends on the machine
        for alert, is_firing in _read_alerts(notification):
            if is_firing and alert not in explained:
                yield f"no fault explains {alert}: {notification.body}"


def firing_alerts(notifications: Iterable[Notification]) -> list[str]:
    """List the alerts that have fired and not resolved since."""
    alerts: dict[str, bool] = {}
    for notification in notifications:
        alerts.update(_read_alerts(notification))
    return [alert for alert, is_firing in alerts.items() if is_firing]


def _read_alerts(notification: Notification) -> Iterator[tuple[str, bool]]:
    """Yield each alert of a notification and whether it fires. Text in an unknown form counts as one that does."""
    if notification.title.startswith("Drill "):
        yield f"RunFailed ({DRILL})", not notification.title.endswith("passed")
        return
    for line in notification.body.splitlines():
        if match := re.match(r"([A-Z]\w+(?: \(.*?\))?)(: | is resolved)", line):
            yield match[1], match[2] == ": "
        else:
            yield notification.title, True


def is_interrupted(run: Run, faults: Sequence[Fault]) -> bool:
    kinds = set(FaultKind)
    # Backups have a worker of their own, but the main worker takes them too.
    if run.deployment in BACKUPS and (not run.worker or run.worker.endswith("-backups")):
        kinds -= {FaultKind.KILL_WORKER, FaultKind.FREEZE_WORKER}
    return run.state in BAD_STATES and meets_fault(faults, kinds, run.due_at, run.changed_at)


def meets_fault(faults: Iterable[Fault], kinds: Collection[FaultKind], begin: float, end: float) -> bool:
    return any(fault.kind in kinds and fault.began_at <= end and begin <= fault.recovered_at for fault in faults)
