"""A thread pool and an event loop thread for the client that keep working in exit handlers and after a fork."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from typing import Any, override

from tiering import errors
from tiering.access.forks import never_finalize

PAUSE_SECONDS = 5.0
STOP_SECONDS = 5.0


class ExitSafeExecutor(ThreadPoolExecutor):
    """A thread pool that still accepts work in `atexit` handlers, before which Python shuts every pool down."""

    @override
    def submit[Result](self, action: Callable[..., Result], /, *arguments: Any, **options: Any) -> Future[Result]:
        try:
            return super().submit(action, *arguments, **options)
        except RuntimeError as exc:
            if "interpreter shutdown" not in str(exc):
                raise
        future: Future[Result] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(action(*arguments, **options))
            except BaseException as exc:
                future.set_exception(exc)

        try:
            threading.Thread(target=run, daemon=True).start()
        except RuntimeError:  # Python starts no thread once it is finalizing
            run()
        return future


class LoopThread:
    """An event loop in a background thread. A forked process gets its own on first use."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._lock = threading.Lock()

    @property
    def is_started(self) -> bool:
        """Whether the loop runs in this process."""
        return self._loop is not None

    def call[Result](self, function: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Run a coroutine function in the background thread's event loop, and wait for its result.

        The function runs with the caller's context variables.
        """
        if threading.current_thread() is self._thread:
            hint = "Inside a `load` function, call the client through `await asyncio.to_thread(…)`."
            raise errors.PermanentError(
                "use", "the client", "the synchronous client was called from its own thread, which would deadlock", hint
            )
        with self._lock:
            if self._is_closed:
                raise _closed_error()
            future = asyncio.run_coroutine_threadsafe(function(), self._loop or self._start())
        try:
            return future.result()
        except CancelledError:
            if self._is_closed:
                raise _closed_error() from None
            raise
        finally:
            future.cancel()  # if a signal handler interrupted the wait

    def _start(self) -> asyncio.AbstractEventLoop:
        loop = self._loop = asyncio.SelectorEventLoop()
        loop.set_default_executor(ExitSafeExecutor(thread_name_prefix="tiering-access"))
        self._thread = threading.Thread(target=_run_loop, args=(loop,), name="tiering-access", daemon=True)
        self._thread.start()
        _loop_threads.add(self)
        return loop

    def pause(self, resumed: threading.Event) -> None:
        """Pause the event loop between two callbacks until `resumed` is set, in preparation for a fork.

        At that point the loop holds no lock, such as a metric's, that the child could inherit.
        """
        paused = threading.Event()

        def hold() -> None:
            paused.set()
            resumed.wait()

        if (loop := self._loop) is not None and threading.current_thread() is not self._thread:
            with contextlib.suppress(RuntimeError):  # it has just been closed
                loop.call_soon_threadsafe(hold)
                paused.wait(PAUSE_SECONDS)

    def leave_to_parent(self) -> None:
        """Forget the loop in a forked process, which does not have its thread."""
        never_finalize(self._loop)
        self._loop = None
        self._thread = None
        self._lock = threading.Lock()

    def close(self) -> None:
        """Cancel the calls in progress, and end the thread."""
        with self._lock:
            loop = self._loop
            self._loop = None
            self._is_closed = True
        _loop_threads.discard(self)
        if loop is not None and self._thread is not None:
            loop.call_soon_threadsafe(loop.stop)
            self._thread.join()


def _closed_error() -> errors.PermanentError:
    hint = "Keep the `with open_sync_access()` block open for as long as the client is used."
    return errors.PermanentError("use", "the client", "the client is closed", hint)


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    with contextlib.closing(loop):
        loop.run_forever()
        if tasks := asyncio.all_tasks(loop):
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.wait(tasks, timeout=STOP_SECONDS))
        loop.run_until_complete(loop.shutdown_asyncgens())


_loop_threads: set[LoopThread] = set()
_forking = threading.local()


def _pause_loops() -> None:
    _forking.resumed = threading.Event()
    for loop_thread in list(_loop_threads):
        loop_thread.pause(_forking.resumed)


def _leave_loops() -> None:
    for loop_thread in _loop_threads:
        loop_thread.leave_to_parent()


os.register_at_fork(before=_pause_loops, after_in_parent=lambda: _forking.resumed.set(), after_in_child=_leave_loops)
