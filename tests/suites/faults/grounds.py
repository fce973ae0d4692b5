"""The grounds (test environments) of the kill campaign, in the order of its rounds."""

from __future__ import annotations

import random
from pathlib import Path

from tests.suites.faults.documents import grounds
from tests.suites.faults.files import grounds as files
from tests.suites.faults.ports import GroundKind
from tests.suites.faults.tables import grounds as bars
from tests.support.children import share_no_lock_with_forks
from tiering import kernels
from tiering.embedded import Stack
from tiering.stores.objects.s3 import S3Objects

GROUNDS: tuple[GroundKind, ...] = (*bars.MODES, *grounds.MODES, *files.MODES)


def warm_up(stack: Stack, directory: Path, seed: int) -> None:
    """Go through every transition once in this process, so that its children find all code compiled and loaded."""
    share_no_lock_with_forks()
    kernels.warm_up()
    with bars.open_ground(bars.BARS, True, stack, directory, seed, {}) as ground:
        bars.stop_writers(ground.writers)
        ground.settle()
        for days in (ground.young, ground.old):  # a merge with a warm copy, and one with a cold one
            ground.insert_late(random.Random(seed), days)
        ground.settle()
    with grounds.open_ground(True, stack, directory, seed, {}) as news:
        bars.stop_writers(news.writers)
        news.settle()
        settings = ground.settings
        objects = S3Objects(settings.s3_url, "none", settings.s3_access_key, settings.s3_secret_key, settings.s3_region)
        assert objects._client, "made here, before any fork, and never used here"
