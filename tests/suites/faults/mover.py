"""A mover: a real process that runs the due moves and can be killed at any store call or at any instant.

Movers are forked from a parent that has imported everything and shares no connection with them, because starting
Python with numba, PyArrow and Great Expectations takes seconds, and one kill should take a fraction of a second.
"""

from __future__ import annotations

import faulthandler
import json
import os
import select
import signal
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NoReturn

from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_random_exponential

from tests.suites.faults.coverage import RareCalls
from tests.suites.faults.recovery.mongo_wire import mongo_through_wire
from tests.suites.faults.wire import through_wire, wire_directory, wire_s3
from tests.support.fakes import Tripwire, kill_self, wired_databases
from tiering import errors
from tiering.embedded.progress import POLL_SECONDS, WaitProgress
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import document_effects, install, table_effects  # noqa: F401 - or each fork would import them
from tiering.lifecycle.retention import unusual_expiry
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Dataset, Policies, State, Transition
from tiering.model.buckets import is_directory
from tiering.settings import Settings
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.opening import Stores, open_stores

LOG_TAIL = 8_000
SWEEP = "sweep"
FINISH = "finish"
"""The crash recovery that every run starts with. A move that it resumes is counted under its own transition."""

NOW = datetime(2024, 6, 20, 12, tzinfo=UTC)
MOVING = [state for state in OPEN_STATES if state is not State.QUARANTINED]
RUNS_MAX = 150
IDLE_SECONDS_MAX = 120.0
"""A mover that is idle for this long is hung; it dumps its stacks and is killed. A busy mover has no timeout."""
PATIENCE_SECONDS = 150
"""The total retry time of a flow's step. MongoDB keeps a killed client's transaction open for up to 90 s."""


@dataclass(frozen=True)
class Job:
    """What one mover should do.

    Attributes:
        work: a transition, SWEEP, or FINISH to only resume the open moves.
        now: the run's time.
        dataset: the dataset to move.
        at, after: the number of the store call to die at (None for no kill), and whether to die after its effect.
        call: the work and name of the calls that `at` counts. None counts all calls.
        statements: count SQL statements as calls.
        finish_first: resume the previous mover's moves before arming the kill, which could otherwise hit them.
        moves_max: the most moves to start.
        rare: further calls to die at.
    """

    work: str
    now: datetime
    dataset: str
    at: int | None = None
    after: bool = False
    call: tuple[str, str] | None = None
    statements: bool = False
    finish_first: bool = True
    moves_max: int = 1
    owner: str = "mover"
    rare: RareCalls = field(default=RareCalls(), repr=False)


@dataclass(frozen=True)
class Outcome:
    """How a mover ended: `killed`, `done`, or `failed` or `bug` with a message.

    Attributes:
        calls: the work and name of each store call that it reported.
        died_at: the work, name and phase of the call at which it killed itself.
    """

    ending: str
    calls: tuple[tuple[str, str], ...] = ()
    died_at: tuple[str, str, str] | None = None
    message: str = ""
    seconds: float = 0.0


def carry_out(stores: Stores, dataset: Dataset, job: Job, wire: Tripwire, ready: Callable[[], None]) -> None:
    """Run a job: resume the open moves, then start and run the due ones."""
    on_wire = wired_databases(stores, wire)
    if job.finish_first and job.work != FINISH:
        finish(stores, dataset, job, wire)
        _clear_the_way(stores, dataset, job)
    ready()
    wire.arm(job.at, after=job.after, name=job.call)
    if not job.finish_first or job.work == FINISH:
        finish(on_wire, dataset, job, wire)
    wire.work = job.work
    if job.work == SWEEP:
        unusual_expiry.accept_expiries(stores, dataset, job.owner)  # or the expired copies would be kept for two weeks
        patiently(lambda: run_sweep(on_wire, job.now, job.owner))
    elif job.work != FINISH:
        run(on_wire, due(on_wire, dataset, job), job)


def finish(stores: Stores, dataset: Dataset, job: Job, wire: Tripwire | None = None) -> None:
    """Resume what crashed movers left, as every flow run does first. A sweep's far-future time is capped at NOW."""
    wire = wire or Tripwire()
    job = replace(job, now=min(job.now, NOW))
    wire.work = FINISH
    patiently(lambda: lifecycle.finish_interrupted_moves(stores, dataset, job.now, job.owner))
    for record in stores.ledger.moves(dataset.name, MOVING):
        wire.work = str(record.transition)
        run(stores, [record.move_id], job)
        wire.work = FINISH


def run(stores: Stores, move_ids: list[int], job: Job) -> None:
    """Run moves as one group, with the driver that the flows use."""
    patiently(lambda: lifecycle.run_moves(stores, move_ids, job.now, job.owner))


def patiently(act: Callable[[], Any]) -> Any:
    """Retry transient errors, as Prefect does. A dead mover's lease ends when its connection closes."""
    attempts = Retrying(
        retry=retry_if_exception_type(errors.TransientError),
        wait=wait_random_exponential(multiplier=0.02, max=0.5),
        stop=stop_after_delay(PATIENCE_SECONDS),
        reraise=True,
    )
    return attempts(act)


def due(stores: Stores, dataset: Dataset, job: Job, only: Transition | None = None) -> list[int]:
    """Plan a job's moves and record them; return their ids."""

    def begin() -> list[int]:
        install.prepare_units(stores, dataset, job.now)
        plan = lifecycle.plan_dataset(stores, dataset, job.now, [only or Transition(job.work)])
        return lifecycle.begin_moves(stores, replace(plan, moves=plan.moves[: job.moves_max]))

    found: list[int] = patiently(begin)
    return found


def _clear_the_way(stores: Stores, dataset: Dataset, job: Job) -> None:
    """Merge late rows for as long as they block the wanted transition for every unit."""
    if job.work in (SWEEP, Transition.MERGE):
        return
    for _ in range(20):
        plan = patiently(lambda: lifecycle.plan_dataset(stores, dataset, job.now))
        if any(move.transition == job.work for move in plan.moves):
            return
        ids = due(stores, dataset, replace(job, moves_max=1), Transition.MERGE)
        if not ids:
            return
        run(stores, ids, job)


def settle_everything(stores: Stores, dataset: Dataset, job: Job) -> None:
    """Run every due move to completion."""
    for _ in range(RUNS_MAX):
        finish(stores, dataset, job)
        install.prepare_units(stores, dataset, job.now)
        plan = lifecycle.plan_dataset(stores, dataset, job.now)
        if not plan.moves:
            unusual_expiry.accept_expiries(stores, dataset, job.owner)
            return
        run(stores, lifecycle.begin_moves(stores, plan), job)
    raise AssertionError(f"moves are still due after {RUNS_MAX} runs: {plan.moves[:3]}")


# --- processes --------------------------------------------------------------------------------------------------


@dataclass
class Child:
    """A forked mover and the pipe that it reports through."""

    pid: int
    pipe: int
    began: float
    log: Path
    data: bytes = b""


def start(settings: Settings, policies: Policies, job: Job, log: Path) -> Child:
    """Fork a mover."""
    sys.stdout.flush()
    sys.stderr.flush()
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(read)
        _be_child(settings, policies, job, write, log)
    os.close(write)
    return Child(pid, read, time.monotonic(), log)


def _be_child(settings: Settings, policies: Policies, job: Job, write: int, log: Path) -> NoReturn:
    code = 4
    try:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        out = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(out, 1)
        os.dup2(out, 2)
        # Dump stacks only on a hang: reading those of running threads can crash the process.
        faulthandler.register(signal.SIGTERM, file=out, chain=True)
        wire = Tripwire(lambda: _die(write, wire), statements=job.statements, also_at=job.rare.has)
        if is_directory(settings.lake_bucket):
            wire_directory(settings.lake_bucket, wire)
        else:
            wire_s3(settings, wire)
        with open_stores(mongo_through_wire(through_wire(settings, wire), wire), policies) as stores:
            dataset = lifecycle.require_dataset(stores, job.dataset)
            carry_out(stores, dataset, job, wire, lambda: _say(write, {"ready": True}))
        _say(write, {"ending": "done", "calls": wire.calls})
        code = 0
    except errors.TieringError as exc:
        _say(write, {"ending": "failed", "message": f"{type(exc).__name__}: {exc}"})
        code = 3
    except BaseException:
        _say(write, {"ending": "bug", "message": traceback.format_exc()})
    finally:
        os._exit(code)


def _die(write: int, wire: Tripwire) -> None:
    """Report the current call to the parent, and exit as abruptly as on a power failure."""
    _say(write, {"dying": wire.struck, "calls": wire.calls})
    kill_self()


def _say(write: int, news: dict[str, Any]) -> None:
    os.write(write, json.dumps(news).encode() + b"\n")


def await_ready(child: Child) -> None:
    """Wait until a mover starts its job or exits."""
    while b"ready" not in child.data:
        data = os.read(child.pipe, 1 << 16)
        if not data:
            return
        child.data += data


def wait(child: Child, kill_after: float | None = None) -> Outcome:
    """Wait for a mover to exit. Kill it `kill_after` seconds after it became ready, if given."""
    progress = WaitProgress(lambda: [child.pid], idle_seconds_max=IDLE_SECONDS_MAX)
    kill_at: float | None = None
    while True:
        pause = POLL_SECONDS if kill_at is None else max(0.0, min(POLL_SECONDS, kill_at - time.monotonic()))
        cause = progress.stall_reason()
        if cause or not pause:
            with suppress(ProcessLookupError):
                os.kill(child.pid, signal.SIGTERM if cause else signal.SIGKILL)
            if cause:
                os.waitpid(child.pid, 0)
                where = child.log.read_text(errors="replace")[-LOG_TAIL:]
                return Outcome("bug", message=f"no end, and {cause}\n{where}", seconds=time.monotonic() - child.began)
            kill_at = None
            kill_after = None
            continue
        if select.select([child.pipe], [], [], pause)[0]:
            data = os.read(child.pipe, 1 << 16)
            if not data:
                break
            child.data += data
            if kill_after is not None and kill_at is None and b"ready" in child.data:
                kill_at = time.monotonic() + kill_after
    os.close(child.pipe)
    _, status = os.waitpid(child.pid, 0)
    seconds = time.monotonic() - child.began
    said = [json.loads(line) for line in child.data.splitlines() if b"ending" in line or b"dying" in line]
    news = said[-1] if said else {}
    calls = tuple((work, name) for work, name in news.get("calls", ()))
    if os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGKILL:
        at = tuple(news["dying"]) if "dying" in news else None
        return Outcome("killed", calls, at, seconds=seconds)
    if "ending" not in news:
        return Outcome("bug", message=f"ended with status {status} and said nothing", seconds=seconds)
    return Outcome(news["ending"], calls, None, news.get("message", ""), seconds)
