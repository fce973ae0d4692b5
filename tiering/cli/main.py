"""Entry point of the `tiering` command. It sets up Ctrl-C handling, even for imports, and then calls commands.py."""

from __future__ import annotations

import _thread
import gc
import os
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any, NoReturn

from tiering.config.libpq import ignore_client_times

INTERRUPTED = 130
RETRY_SECONDS = 0.01


def _exit_interrupted() -> NoReturn:
    sys.stderr.write("interrupted; the next run resumes any unfinished work\n")
    sys.exit(INTERRUPTED)


try:
    # Imports create a million long-lived objects; collecting garbage among them takes a tenth of the start-up time.
    gc.set_threshold(50_000, 20, 20)
    from tiering.cli.commands import app as app
    from tiering.cli.commands import run
except KeyboardInterrupt:
    _exit_interrupted()


def _interrupt(_number: int, frame: FrameType | None) -> None:
    """Raise KeyboardInterrupt, but defer it until the end of an import in progress.

    An import runs hundreds of callbacks and much native code, which swallow exceptions, and cleanup code cannot use a
    half-imported module.
    """
    outermost_import = None
    while frame:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            outermost_import = frame
        frame = frame.f_back
    if not outermost_import:
        raise KeyboardInterrupt

    def watch_returns(returning: FrameType, event: str, _value: Any) -> None:
        if returning is outermost_import and event == "return":
            sys.setprofile(None)
            raise KeyboardInterrupt

    sys.setprofile(watch_returns)


@contextmanager
def _interruptible() -> Iterator[None]:
    """Install the SIGINT handler, unless the signal is ignored or already has a custom handler."""
    is_default = threading.current_thread() is threading.main_thread() and (
        signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )
    if is_default:
        signal.signal(signal.SIGINT, _interrupt)
    old_hook = sys.unraisablehook
    sys.unraisablehook = _interrupt_again
    try:
        yield
    finally:
        sys.unraisablehook = old_hook
        if is_default:
            signal.signal(signal.SIGINT, signal.default_int_handler)


def _interrupt_again(unraisable: Any) -> None:
    """Handle an unraisable exception. If it is a KeyboardInterrupt, interrupt the main thread again shortly afterwards.

    Python would otherwise print and ignore a Ctrl-C that arrives during a callback such as `__del__`.
    """
    if issubclass(unraisable.exc_type, KeyboardInterrupt):
        threading.Timer(RETRY_SECONDS, _thread.interrupt_main).start()
    else:
        sys.__unraisablehook__(unraisable)


class _WithoutPandas:
    """An import hook that makes `import pandas` fail, so that `tiering query` starts faster.

    DuckDB imports pandas only to check the types of parameters, which slows down a small query by 20%.
    """

    def find_spec(self, name: str, *_: Any) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("pandas is hidden from `tiering query`", name=name)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the `tiering` command with `arguments`, or with `sys.argv`, and exit the process with its exit code."""
    command = sys.argv[1] if arguments is None and sys.argv[1:] else ""  # another program's process is not ours to tune
    if command:
        ignore_client_times()
    if command == "query":
        sys.meta_path.insert(0, _WithoutPandas())
    if command == "status":
        gc.disable()  # it ends within seconds, and nearly all its objects belong to modules
    if command in ("query", "status"):
        os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # the search reads every installed package's metadata
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # NumPy would start a spinning thread for each core
    try:
        with _interruptible():
            code = run(sys.argv[1:] if arguments is None else arguments)
    except KeyboardInterrupt:
        code = INTERRUPTED
    if code == INTERRUPTED:  # on Ctrl-C typer returns this code and prints nothing
        _exit_interrupted()
    if arguments is None:  # the process ends, and need not search the modules' objects for garbage first
        gc.freeze()
    sys.exit(code)


if __name__ == "__main__":
    main()
