"""Run Prefect's command line with settings that save memory, for the long-running Prefect server and workers."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Sequence

from deployments.runtime.memory import release_memory_periodically
from tiering.process.lazy_import import deferred_imports


def run_prefect(arguments: Sequence[str]) -> None:
    """Run the command `prefect ARGUMENTS` in this process, with settings that reduce its memory use."""
    from prefect.plugins import load_prefect_collections

    # Prefect imports each integration once, for its blocks and workers. This one has neither, and takes 20 to 30 MB.
    with deferred_imports("prefect_dask"):
        load_prefect_collections()
    release_memory_periodically()
    sys.argv = ["prefect", *arguments]
    sys.modules.pop("prefect.engine", None)
    runpy.run_module("prefect", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    run_prefect(sys.argv[1:])
