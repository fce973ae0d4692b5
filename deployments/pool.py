"""`python -m deployments.pool`: wait until `deployments.apply` has created the work pool, and print its name.

A container's Prefect worker waits in this way because it may start before the Prefect server or the installation job.
If the worker created the pool itself, the pool would not be marked as Tiering's. The worker must not poll another
project's pool named `local` either. After a recovery, the worker must not pick up the runs of deployments that users
had paused.
"""

from __future__ import annotations

import time

from deployments.ownership import choose_pool
from deployments.pauses import PauseKeeper
from deployments.runtime.restart import log_to_stderr
from tiering.errors import NotFound, StoreUnavailable, TieringError
from tiering.settings import read_variables, require_prefect_server

POLL_SECONDS = 3.0
WAIT_SECONDS_MAX = 1800.0


def wait_for_pool() -> str:
    """Return the name of the pool that `deployments.apply` uses, once it exists.

    Raises:
        NotFound: it does not exist after WAIT_SECONDS_MAX.
        StoreUnavailable: the server still does not respond by then.
    """
    lines, exported = read_variables()
    configured_pool = (lines | exported).get("TIERING_PREFECT_POOL")
    server = require_prefect_server()
    reported = ""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        is_late = time.monotonic() > deadline
        try:
            pools = server.read_all("work_pools")
            name = configured_pool or choose_pool(pools, server.read_all("deployments"), if_unused=True)
        except StoreUnavailable as exc:
            if is_late:
                raise
            awaited = f"Prefect at {server.address}: {exc.cause}"
        else:
            if any(pool["name"] == name for pool in pools):
                return name
            if is_late:
                cause = f"the pool still does not exist after {WAIT_SECONDS_MAX / 60:.0f} minutes"
                hint = "Read the log of the installation job, which should have created the pool."
                raise NotFound("wait for the work pool", name, cause, hint)
            awaited = f"the installation job or `tiering deploy` to create the work pool {name}"
        if awaited != reported:
            log_to_stderr(f"waiting for {awaited}")
        reported = awaited
        time.sleep(POLL_SECONDS)


if __name__ == "__main__":
    try:
        print(wait_for_pool())
        PauseKeeper(log_to_stderr).sync(require_prefect_server())
    except TieringError as exc:
        raise SystemExit(str(exc)) from None
