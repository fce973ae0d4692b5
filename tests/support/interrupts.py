"""The entry point of the benchmarks and fault campaigns, which start servers and must leave none running."""

from __future__ import annotations

import sys
from collections.abc import Callable

from deployments.runtime.interrupts import ignore_interrupts, install_handlers, stop_children


def run_interruptible(name: str, run: Callable[[], int]) -> int:
    """Run a program and then stop all its descendants; on Ctrl-C or SIGTERM, report that and return 1."""
    install_handlers()
    try:
        return run()
    except KeyboardInterrupt:
        print(f"{name}: interrupted", file=sys.stderr)
        return 1
    finally:
        ignore_interrupts()
        stop_children()
