"""A loop that restarts a process or a background service whenever it stops.

It supervises the fork server (which starts flow runs), the process that hosts the background services, and each
individual service.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

DELAY_SECONDS = 2.0


def log_to_stderr(text: str) -> None:
    """Print a timestamped line to stderr.

    `logging` is not used, because forked runs would inherit its setup, which would change Prefect's log format.
    """
    print(f"{time.strftime('%F %T')} {text}", file=sys.stderr, flush=True)


def keep_running(
    run: Callable[[], str],
    wait: Callable[[float], object],
    log: Callable[[str], None] = log_to_stderr,
    delays: tuple[float, float] = (DELAY_SECONDS, DELAY_SECONDS),
) -> None:
    """Call `run` again whenever it returns, until `wait` reports a shutdown.

    Args:
        run: runs the supervised work, and returns the reason why it stopped.
        wait: like `threading.Event.wait`, sleeps for at most the given seconds and returns true on shutdown.
        log: receives one message for each restart.
        delays: the shortest and longest delay. The delay before a restart doubles each time, and is reset when a run
            lasts longer than the longest delay.
    """
    shortest, longest = delays
    delay = shortest
    while not wait(0):
        began = time.monotonic()
        cause = run()
        if wait(0):
            return
        delay = shortest if time.monotonic() - began >= longest else min(2 * delay, longest)
        log(f"{cause}; restarting in {delay:.0f} s")
        wait(delay)
