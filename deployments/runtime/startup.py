"""Start the embedded servers and workers so that a failure or Ctrl-C leaves no process behind.

The slow imports are inside the functions, because the signal handlers must be in place first.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from deployments.runtime import interrupts
from tiering import errors, launch

if TYPE_CHECKING:
    from tiering.embedded import ProcessIdentity, Report

SPACE_BYTES = 3_000_000_000
FULL_BYTES = 50_000_000

LAST_KERNEL = "backup/vault/__pycache__/*.nbi"
"""A glob for a Numba cache file whose presence shows that `tiering.kernels` has compiled the kernels."""


def _start_compiling(log: Path, report: Report) -> ProcessIdentity | None:
    """Compile the numba kernels in the background, so that the first flow runs do not each compile them."""
    from tiering.embedded import ServerCommand, inherited_environment, spawn

    if any(Path(launch.__file__).parent.glob(LAST_KERNEL)):
        return None
    report("kernels", "compiling functions for this CPU, once per installation")
    return spawn(ServerCommand("kernels", launch.command_of("tiering.kernels"), log, inherited_environment()))


@contextmanager
def _stop_on_failure(directory: Path, report: Report) -> Iterator[None]:
    """If the body fails or is interrupted, stop the processes that it started."""
    interrupts.install_handlers()
    from deployments.runtime import bringup

    try:
        yield
    except BaseException as exc:
        interrupts.ignore_interrupts()
        is_full = directory.exists() and shutil.disk_usage(directory).free < FULL_BYTES
        if directory.exists():
            with suppress(errors.TieringError, OSError, ValueError):  # e.g. no disk space to record the stop
                bringup.undo_startup(directory, report)
        interrupts.stop_children()
        if is_full and isinstance(exc, Exception):  # whichever server failed first could not log the cause
            hint = f"Free {SPACE_BYTES / 1e9:.0f} GB, or use another disk."
            raise errors.StoreFull("start servers in", str(directory.resolve()), "the disk is full", hint) from exc
        raise


def start_platform(directory: Path, report: Report) -> object:
    """Start whatever is not running, with the working directory as the project; return the duration of each phase."""
    with _stop_on_failure(directory, report):
        from deployments.runtime import bringup
        from tiering.embedded import Stack, is_running, wait_ready

        log = Stack(directory).directory / "logs" / "kernels.log"
        compiler = _start_compiling(log, report)
        timings = bringup.up(directory, Path.cwd(), report)
        if compiler:
            wait_ready("kernels", compiler, log, lambda: not is_running(compiler))
    return timings


def wait_for_services(directory: Path, report: Report) -> dict[str, str]:
    """Wait for the background services and the workers; return those that do not answer, and why."""
    with _stop_on_failure(directory, report):
        from deployments.runtime import readiness

        report("services", "starting")
        problems = readiness.wait_for_services(directory, Path.cwd())
    report("services", f"no answer from {', '.join(problems)}" if problems else "all answer")
    return problems
