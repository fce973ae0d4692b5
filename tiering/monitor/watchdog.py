"""Stop a Prefect flow run that has stopped making progress, without limiting how long healthy work may take.

Idle time is counted only while one of the run's steps is executing, so a run may wait for approval or for a retry. Each
of the following counts as progress:

- A step ends, or a call to a database or bucket succeeds.
- The run's threads or child processes use much more CPU or disk than they do when idle.
- One of the run's PostgreSQL backends is working, or its COPY or base backup advances.
- MongoDB is working on one of the run's commands.

To stop a run, the watchdog terminates the run's PostgreSQL sessions and MongoDB commands. The other drivers need no
such action, because they have read timeouts. The run's steps then fail as they would after a lost connection, release
their resources, and raise NoProgress.

A single request that only appears to be working is terminated by `stores/stalls.py` instead. Design decision 50 in
`docs/decisions/` gives the reasons.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress

import psutil

from tiering.errors import NoProgress
from tiering.process.waiting import wait_while
from tiering.stores import activity, stalls
from tiering.stores.postgres import sessions

GRACE_SECONDS_MAX = 120.0
"""The longest wait for the steps of a flow run to end after the watchdog has stopped the run."""

# Work counts as progress when it adds up to these rates over the limit. An idle scratch server stays below them.
OWN_CPU_SHARE = 0.01
CHILD_CPU_SHARE = 0.1
CHILD_BYTES_PER_SECOND = 256 << 10

HINT = (
    "Repair the server or end the blocking session; the next run resumes the work. "
    "See NoProgress in docs/runbooks/stuck-unit.md."
)


class ProgressWatchdog:
    """Stops a flow run if its steps in this process make no progress for `limit_seconds`.

    Args:
        flow: The flow's name, which appears in the error.
        limit_seconds: The time without progress after which the run is stopped.
        give_up: A function that is called once if steps are still running after the grace period. It receives the
            error, and the names of those steps by key.
    """

    def __init__(
        self, flow: str, limit_seconds: float, give_up: Callable[[NoProgress, Mapping[str, str]], None]
    ) -> None:
        self._flow = flow
        self._limit_seconds = limit_seconds
        self._give_up = give_up
        self._poll_seconds = stalls.poll_interval(limit_seconds)
        self._activity = activity.RunActivity()
        self._other_pids = frozenset(psutil.pids())
        self._lock = threading.Lock()
        self._steps: dict[str, str] = {}
        self._is_polling = False
        self._cause = ""
        # Since the last progress:
        self._idle_seconds = self._work_seconds = 0.0
        # At the last poll:
        self._calls = 0
        self._children: dict[int, float] = {}
        self._positions: dict[tuple[sessions.ReachedServer, int], str] = {}
        self._obstacles: list[str] = []

    @contextmanager
    def step(self, key: str, name: str) -> Iterator[None]:
        """Watch for progress while the block runs. `key` must be unique, and `name` appears in the error.

        Raises:
            NoProgress: The run was stopped for lack of progress, before or during this step.
        """
        with self._lock:
            if self._cause:
                raise self._error()
            self._steps[key] = name
            self._activity.other_threads.discard(threading.current_thread())
            if not self._is_polling:
                self._is_polling = True
                activity.watched_activities.add(self._activity)
                threading.Thread(target=self._watch, name="watchdog", daemon=True).start()
        token = activity.current_activity.set(self._activity)
        try:
            yield
            activity.record_store_call()
        except Exception as exc:
            if self._cause and not isinstance(exc, NoProgress):
                raise self._error() from exc
            raise
        finally:
            activity.current_activity.reset(token)
            with self._lock:
                self._steps.pop(key, None)
        if self._cause:  # the step has caught the errors, and reports them as failures of its work
            raise self._error()

    def _error(self) -> NoProgress:
        return NoProgress("run", self._flow, self._cause, HINT)

    def _watch(self) -> None:
        """Poll while there are steps, and stop the run when it has been idle for too long."""
        while True:
            began = time.monotonic()
            self._work_seconds += self._sleep() / OWN_CPU_SHARE
            if not self._steps or self._has_progressed():
                elapsed = 0.0
            else:  # capped, so that the time for which the machine was suspended does not count
                elapsed = min(time.monotonic() - began, 2 * self._poll_seconds + stalls.ANSWER_SECONDS)
            with self._lock:
                if not self._steps:
                    self._is_polling = False
                    activity.watched_activities.discard(self._activity)
                    return
                self._idle_seconds += elapsed
                if self._idle_seconds >= self._limit_seconds:
                    step_names = ", ".join(f"`{name}`" for name in list(self._steps.values())[:2])
                    self._cause = "; ".join(
                        [f"no progress for {self._idle_seconds:.0f} s in {step_names}", *self._obstacles]
                    )
                    self._activity.is_stopped = True
                    activity.watched_activities.discard(self._activity)
                    break
        self._stop()

    def _stop(self) -> None:
        """Keep terminating the run's database sessions until its steps end. Call `give_up` if they do not."""

        def end_sessions() -> bool:
            sessions.end_sessions(self._activity)  # each time: the threads that a step has started can still connect
            return bool(self._steps)

        wait_while(end_sessions, min(self._limit_seconds, GRACE_SECONDS_MAX), min(self._poll_seconds, 1.0))
        if steps := dict(self._steps):
            self._give_up(self._error(), steps)

    def _has_progressed(self) -> bool:
        """Return whether the run made progress since the last poll, and if so reset its idle time."""
        calls = self._calls
        self._calls = self._activity.calls
        before = self._children
        self._children = self._measure_children()
        self._work_seconds += sum(max(0.0, work - before.get(pid, 0.0)) for pid, work in self._children.items())
        has_progressed = calls != self._calls or self._work_seconds >= self._limit_seconds or self._is_server_working()
        if has_progressed:
            self._idle_seconds = self._work_seconds = 0.0
        return has_progressed

    def _sleep(self) -> float:
        """Sleep until the next poll, and return the CPU seconds that the run's threads have used meanwhile."""
        before = self._measure_other_threads()
        began = time.process_time()
        time.sleep(self._poll_seconds)
        cpu_seconds = time.process_time() - began
        return cpu_seconds - sum(now - before.get(thread, now) for thread, now in self._measure_other_threads().items())

    def _measure_other_threads(self) -> dict[int, float]:
        """Return the CPU seconds of the threads that are not the run's. Only Linux identifies them."""
        with self._lock:
            ids = {thread.native_id for thread in self._activity.other_threads}
        with suppress(psutil.Error):
            return {
                thread.id: thread.user_time + thread.system_time
                for thread in psutil.Process().threads()
                if thread.id in ids
            }
        return {}

    def _measure_children(self) -> dict[int, float]:
        """Return the CPU and disk use of each process started during the run, scaled to seconds of progress."""
        work_by_pid = {}
        with suppress(psutil.Error):
            children = [child for child in psutil.Process().children() if child.pid not in self._other_pids]
            for process in [member for child in children for member in _list_tree(child)]:
                with suppress(psutil.Error, AttributeError):  # macOS has no I/O counters
                    cpu = process.cpu_times()
                    seconds = cpu.user + cpu.system + cpu.children_user + cpu.children_system
                    work_by_pid[process.pid] = seconds / CHILD_CPU_SHARE
                    disk = process.io_counters()
                    work_by_pid[process.pid] += (disk.read_bytes + disk.write_bytes) / CHILD_BYTES_PER_SECOND
        return work_by_pid

    def _is_server_working(self) -> bool:
        backends, silent = sessions.inspect_sessions(self._activity)
        stopped = [backend for backend in backends if _is_stopped(backend)]
        obstacles = [f"{server} does not answer" for server in silent]
        obstacles += [f"on {backend.server}, backend {backend.pid} is suspended" for backend in stopped]
        self._obstacles = [*obstacles, *(backend.obstacle for backend in backends if backend.obstacle)][:1]
        before = self._positions
        self._positions = {(backend.server, backend.pid): backend.position for backend in backends}
        has_advanced = any(before.get(key, position) != position for key, position in self._positions.items())
        return has_advanced or any(backend.is_working and backend not in stopped for backend in backends)


def _list_tree(process: psutil.Process) -> list[psutil.Process]:
    with suppress(psutil.Error):
        return [process, *process.children(recursive=True)]
    return [process]


def _is_stopped(backend: sessions.BackendStatus) -> bool:
    """Return whether a backend on this machine is suspended. Its server would still list it as active."""
    if backend.server.host in ("localhost", "127.0.0.1", "::1") or backend.server.host.startswith("/"):
        with suppress(psutil.Error):
            return psutil.Process(backend.pid).status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
    return False
