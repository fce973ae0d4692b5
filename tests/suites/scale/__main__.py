"""Measure the lifecycle on a large database. Needs Linux.

Run it as `python -m tests.suites.scale [--gb 20] [--only OPERATION …]`.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import psutil

from deployments.runtime.interrupts import SIGNALS, ignore_interrupts
from tests.suites.faults.rows import OUT
from tests.suites.scale.campaign import Campaign
from tests.suites.scale.collection import DOCUMENTS_MAX, measure_collection
from tests.suites.scale.installation import LargeInstallation
from tests.suites.scale.operations import GROUPS, OPERATIONS, select_operations
from tests.suites.scale.tables import Layout
from tests.suites.scale.verdicts import format_table
from tests.support.interrupts import run_interruptible

GB_MIN = 0.01
COLLECTION = "collection"
DOCUMENTS_PER_GB = 150_000
"""The collection's unit has 300,000 documents at GB=2, and 3 million at GB=20."""
DOCUMENTS_MIN = 20_000
COLLECTION_SPACE_SHARE = 0.15
SPACE_FACTOR = 2.8
"""The primary and the replica, each with a second copy of the large partition, and their WAL, the lake and scratch.

The backups fit into the same space: the vault and one restore take that of the replica.
"""
SPACE_EXTRA_GB = 3


def find_obstacle(directory: Path, size_gb: float) -> str:
    """Say why the database cannot be built in this directory; empty if it can."""
    if not directory.is_dir():
        return f"{directory} is not a directory"
    mounts = [mount for mount in psutil.disk_partitions(all=True) if directory.is_relative_to(mount.mountpoint)]
    if max(reversed(mounts), key=lambda mount: len(mount.mountpoint)).fstype == "tmpfs":
        return f"{directory} is in memory, not on a disk"
    free_gb = shutil.disk_usage(directory).free / 1e9
    needed_gb = SPACE_FACTOR * size_gb + SPACE_EXTRA_GB
    if free_gb < needed_gb:
        return f"{directory} has {free_gb:.0f} GB free, and a database of {size_gb:g} GB needs {needed_gb:.0f}"
    return ""


def parse_arguments() -> argparse.Namespace:
    names = [COLLECTION, *GROUPS, *(operation.name for operation in OPERATIONS)]
    parser = argparse.ArgumentParser(prog="python -m tests.suites.scale", description=__doc__)
    parser.add_argument("--gb", type=float, default=20, help="the size of the database, with indexes")
    parser.add_argument(
        "--only", nargs="+", choices=names, default=["lifecycle", COLLECTION], help="with the operations that they need"
    )
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="where the servers keep their data")
    parser.add_argument("--out", type=Path, default=OUT.with_name("scale.json"))
    arguments = parser.parse_args()
    if sys.platform != "linux":
        parser.error("the measurements need Linux's /proc")
    if not arguments.gb >= GB_MIN:
        parser.error(f"--gb must be at least {GB_MIN}")
    share = COLLECTION_SPACE_SHARE if arguments.only == [COLLECTION] else 1
    if obstacle := find_obstacle(arguments.dir.resolve(), share * arguments.gb):
        parser.error(f"{obstacle}; choose another directory with DIR= or --dir")
    return arguments


def keep_logs(site: LargeInstallation, directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(site.stack.directory / "logs", directory)
    shutil.copytree(site.stores.directory / "logs", directory / "stores")
    print(f"The logs are in {directory}")


@contextmanager
def open_site(arguments: argparse.Namespace, name: str) -> Iterator[LargeInstallation]:
    midnight = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    with tempfile.TemporaryDirectory(prefix="tiering-scale-", dir=arguments.dir.resolve()) as directory:
        site = LargeInstallation(Path(directory), Layout(arguments.gb, midnight))
        handlers = {number: signal.getsignal(number) for number in SIGNALS}
        try:
            yield site
        finally:
            ignore_interrupts()
            site.stop()
            keep_logs(site, arguments.out.with_name(f"{name}-{arguments.gb:g}gb-logs"))
    for number, handler in handlers.items():
        signal.signal(number, handler)


def main() -> int:
    arguments = parse_arguments()
    problems = []
    if names := [name for name in arguments.only if name != COLLECTION]:
        with open_site(arguments, "scale") as site:
            campaign = Campaign(site, arguments.gb, arguments.out)
            try:
                campaign.run(select_operations(names))
            finally:
                if campaign.figures:
                    print(f"\n{format_table(campaign.figures)}\n")
        problems += campaign.problems
    if COLLECTION in arguments.only:
        count = min(max(DOCUMENTS_MIN, round(arguments.gb * DOCUMENTS_PER_GB)), DOCUMENTS_MAX)
        with open_site(arguments, "scale-collection") as site:
            problems += measure_collection(site, count, arguments.out.with_name(f"scale-collection-{count}.json"))
    for problem in problems:
        print(f"FAILED: {problem}")
    print(f"scale {'FAILED' if problems else 'passed'}: GB={arguments.gb:g}; the figures are in {arguments.out.parent}")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(run_interruptible("scale", main))
