"""`python -m tests.scale [--gb 20] [--only OPERATION …]`: measure the lifecycle on a large database. Needs Linux."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import psutil

from deployments.runtime.interrupts import ignore_interrupts
from tests.faults.rows import OUT
from tests.scale.campaign import Campaign
from tests.scale.installation import LargeInstallation
from tests.scale.operations import GROUPS, OPERATIONS, select_operations
from tests.scale.tables import Layout
from tests.scale.verdicts import format_table
from tests.support.interrupts import run_interruptible

GB_MIN = 0.01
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
    names = [*GROUPS, *(operation.name for operation in OPERATIONS)]
    parser = argparse.ArgumentParser(prog="python -m tests.scale", description=__doc__)
    parser.add_argument("--gb", type=float, default=20, help="the size of the database, with indexes")
    parser.add_argument(
        "--only", nargs="+", choices=names, default=["lifecycle"], help="with the operations that they need"
    )
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="where the servers keep their data")
    parser.add_argument("--out", type=Path, default=OUT.with_name("scale.json"))
    arguments = parser.parse_args()
    if sys.platform != "linux":
        parser.error("the measurements need Linux's /proc")
    if not arguments.gb >= GB_MIN:
        parser.error(f"--gb must be at least {GB_MIN}")
    if obstacle := find_obstacle(arguments.dir.resolve(), arguments.gb):
        parser.error(f"{obstacle}; choose another directory with DIR= or --dir")
    return arguments


def keep_logs(site: LargeInstallation, directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(site.stack.directory / "logs", directory)
    shutil.copytree(site.stores.directory / "logs", directory / "stores")
    print(f"The logs are in {directory}")


def main() -> int:
    arguments = parse_arguments()
    midnight = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    with tempfile.TemporaryDirectory(prefix="tiering-scale-", dir=arguments.dir.resolve()) as directory:
        site = LargeInstallation(Path(directory), Layout(arguments.gb, midnight))
        campaign = Campaign(site, arguments.gb, arguments.out)
        try:
            campaign.run(select_operations(arguments.only))
        finally:
            ignore_interrupts()
            site.stop()
            keep_logs(site, arguments.out.with_name(f"scale-{arguments.gb:g}gb-logs"))
            if campaign.figures:
                print(f"\n{format_table(campaign.figures)}\n")
    for problem in campaign.problems:
        print(f"FAILED: {problem}")
    print(f"scale {'FAILED' if campaign.problems else 'passed'}: GB={arguments.gb:g}; wrote {arguments.out}")
    return 1 if campaign.problems else 0


if __name__ == "__main__":
    sys.exit(run_interruptible("scale", main))
