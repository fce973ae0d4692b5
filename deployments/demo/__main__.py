"""The demo: all six data classes' whole life through Prefect deployments, on servers of its own:
`python -m deployments.demo`.

Brings everything up in `build/demo`, seeds history, loads a real index series, runs every transition, makes trouble
(late rows and documents, bad units, a legal hold), then proves that every row and document is still there and the
same, erases one user, and stops everything.
The last line is `demo: OK`, or `demo: FAILED` with the reason; the one before tells what it cost.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime

from deployments import interrupts


def main() -> int:
    """Run the demo; return the exit code."""
    interrupts.take_charge()
    began = time.monotonic()
    parser = argparse.ArgumentParser(prog="python -m deployments.demo", description=__doc__)
    parser.add_argument("--keep", action="store_true", help="leave servers and data up; `--stop` ends them")
    parser.add_argument("--stop", action="store_true", help="only stop what an earlier `--keep` left")
    parser.add_argument(
        "--at",
        type=_read_instant,
        metavar="INSTANT",
        help="pretend that it is 2028-02-29T12:00Z, say: history, ages, flows and the erasure go by that. The servers' "
        "own clocks cannot be moved, so backups and the drill go by today, and an instant that is over is refused",
    )
    options = parser.parse_args()
    failure = ""
    try:
        from deployments.demo import story  # what takes seconds to import, Ctrl-C may end as well

        failure = story.stop_kept() if options.stop else story.play(options.at, keep=options.keep)
    except KeyboardInterrupt:
        failure = "interrupted"
    if options.stop and not failure:
        return 0
    with suppress(OSError):  # nobody may be listening any more
        print(f"\nwhole demo: {interrupts.say_cost(began)}")
        print(f"demo: FAILED {failure}" if failure else "demo: OK", flush=True)
    return 1 if failure else 0


def _read_instant(text: str) -> datetime:
    """Read the instant to pretend; without a time zone it is UTC."""
    try:
        found = datetime.fromisoformat(text)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(f"{text!r} is no instant; write it as 2028-02-29T12:00Z") from exc
    found = found.replace(tzinfo=found.tzinfo or UTC).astimezone(UTC)
    if found < datetime.now(UTC).replace(second=0, microsecond=0):
        raise argparse.ArgumentTypeError(f"{text} is over: the servers' clocks would be ahead of it; take a later one")
    return found


if __name__ == "__main__":
    sys.exit(main())
