"""A child process that resolves and unpacks conda packages with py-rattler.

No other module uses py-rattler, so that a crash in its native code cannot kill the caller.

Reads one request as JSON from stdin and writes one result as JSON to stdout. Imports nothing of this project.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import rattler
from rattler.exceptions import SolverError

CHANNEL = "conda-forge"
OLDEST_SYSTEMS = {
    "linux": {"__unix": "0", "__linux": "4.18", "__glibc": "2.28"},
    "osx": {"__unix": "0", "__osx": "13.0"},
}


async def address() -> str:
    """Return the default URL of the conda channel from which servers are downloaded."""
    return rattler.Channel(CHANNEL).base_url


async def solve(
    url: str, platform: str, specs: list[str], optional: list[str], cache: str, timeout: int
) -> dict[str, Any]:
    """Resolve package versions for a platform's oldest supported OS, and return the lock file's contents."""
    system = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
        for name, version in OLDEST_SYSTEMS[platform.partition("-")[0]].items()
    ]
    gateway = rattler.Gateway(cache_dir=Path(cache), client=rattler.Client(timeout=timeout))
    options: dict[str, Any] = {"gateway": gateway, "platforms": [platform, "noarch"], "virtual_packages": system}
    try:
        records = await rattler.solve([url], [*specs, *optional], **options)
    except SolverError:
        records = await rattler.solve([url], specs, **options)
    glibcs = re.findall(r"__glibc >=(\d+)\.(\d+)", " ".join(spec for record in records for spec in record.depends))
    packages = [
        {
            "file": f"{r.subdir}/{r.file_name}",
            "sha256": (r.sha256 or b"").hex(),
            "size": r.size,
            "license": r.license or "",
        }
        for r in sorted(records, key=lambda record: record.file_name)
    ]
    glibc = ".".join(max(glibcs, key=lambda parts: [int(part) for part in parts], default=()))
    return {"platform": platform, "glibc": glibc, "packages": packages}


async def link(packages: list[dict[str, Any]], archives: str, target: str, prefix: str, cache: str) -> None:
    """Unpack archives into `target`, as programs that will run from `prefix`. No package script is run."""
    records = []
    for package in packages:
        subdir, _, archive = package["file"].partition("/")
        name, version, build = archive.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
        digest = bytes.fromhex(package["sha256"])
        record = rattler.PackageRecord(name, version, rattler.BuildString(build), 0, subdir, sha256=digest)
        records.append(rattler.RepoDataRecord(record, archive, Path(archives, archive).as_uri(), await address()))
    await rattler.install(
        records,
        target,
        cache_dir=Path(cache),
        execute_link_scripts=False,
        show_progress=False,
        alternative_target_prefix=prefix,
    )


if __name__ == "__main__":
    os.umask(0o022)
    actions: dict[str, Any] = {"address": address, "solve": solve, "link": link}
    action = actions[sys.argv[1]]
    print(json.dumps(asyncio.run(action(**json.load(sys.stdin)))), flush=True)
    os._exit(0)  # py-rattler's threads have crashed during interpreter shutdown
