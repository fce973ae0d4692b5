"""A program that makes an hour's polls of the monitor without the pauses, and collects one overview."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

from tiering.context import load_policies
from tiering.monitor.api import POLL_SECONDS, open_targets
from tiering.monitor.pages.sources import PageSources
from tiering.monitor.polling import PolledStore
from tiering.settings import load_settings
from tiering.stores.opening import open_stores

HOUR_SECONDS = 3600


def poll_for_an_hour(target: PolledStore) -> None:
    # Shorter intervals would not do: the monitor skips a poll while the previous one runs, which hides a slow scan.
    for _ in range(round(HOUR_SECONDS / target._every)):
        target._collect()


def main() -> None:
    settings = load_settings()
    with open_targets(settings, POLL_SECONDS) as targets, ThreadPoolExecutor(len(targets)) as pool:
        list(pool.map(poll_for_an_hour, targets))
    with open_stores(settings, load_policies(settings.policies)) as stores:
        sources = PageSources(settings, stores)
        for source in (sources.data, sources.coverage, sources.schedules):
            collected = source.refresh().wait(time.monotonic() + HOUR_SECONDS)
            assert collected.at, "the overview is not ready after an hour"
            assert not collected.error, collected.error


if __name__ == "__main__":
    main()
