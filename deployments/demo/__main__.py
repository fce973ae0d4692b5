"""The entry point `python -m deployments.demo`, which runs Tiering's demo on temporary servers in `build/demo`.

The demo uses Prefect deployments to move real S&P 500 price bars from the hot tier to the warm and cold tiers. It then
queries all tiers, takes a backup, and runs a point-in-time recovery and a disaster recovery test. The last line of
output is `demo: OK`, or `demo: FAILED` with the reason.
"""

from __future__ import annotations

import argparse
import os
import resource
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime

from deployments.runtime import interrupts


def main() -> int:
    """Run the demo; return the exit code."""
    interrupts.install_handlers()
    began = time.monotonic()
    parser = argparse.ArgumentParser(prog="python -m deployments.demo", description=__doc__)
    parser.add_argument(
        "--full", action="store_true", help="the long demo: all six data classes, faults, erasure, scaling and failover"
    )
    parser.add_argument("--keep", action="store_true", help="leave everything running; print addresses and login")
    parser.add_argument("--stop", action="store_true", help="only stop what an earlier --keep left running")
    parser.add_argument(
        "--at",
        type=_read_instant,
        metavar="INSTANT",
        help="run as of a future time such as 2028-02-29T12:00Z: it applies to seeded history, ages, moves and the "
        "erasure; backups and the drill use the servers' clocks",
    )
    options = parser.parse_args()
    failure = ""
    try:
        from deployments.demo import story  # imported late, so that Ctrl-C is handled during the import

        failure = (
            story.stop_kept_demo() if options.stop else story.play(options.at, full=options.full, keep=options.keep)
        )
    except KeyboardInterrupt:
        failure = "interrupted"
    if options.stop and not failure:
        return 0
    with suppress(OSError):  # stdout may be closed
        print(f"\nTotal: {_describe_cost(began)}")
        print(f"demo: FAILED {failure}" if failure else "demo: OK", flush=True)
    return 1 if failure else 0


def _describe_cost(began: float) -> str:
    """Describe the time elapsed since `began`, and the CPU seconds of this process and its exited descendants."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:  # a child's CPU time counts only once it has been reaped
            pass
    usages = [resource.getrusage(scope) for scope in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    user = sum(usage.ru_utime for usage in usages)
    system = sum(usage.ru_stime for usage in usages)
    cpu = f"{user + system:.0f} CPU seconds in all processes ({user:.0f} user, {system:.0f} system)"
    return f"{time.monotonic() - began:.0f} s elapsed; {cpu}"


def _read_instant(text: str) -> datetime:
    """Parse the value of `--at`; without a time zone it is UTC."""
    try:
        instant = datetime.fromisoformat(text)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid time; write it as 2028-02-29T12:00Z") from exc
    instant = instant.replace(tzinfo=instant.tzinfo or UTC).astimezone(UTC)
    if instant < datetime.now(UTC).replace(second=0, microsecond=0):
        raise argparse.ArgumentTypeError(f"{text} is in the past, behind the servers' clocks: give a later time")
    return instant


if __name__ == "__main__":
    sys.exit(main())
