"""Kill the bucket mirror while it runs.

Run it as `python -m tests.suites.faults.mirror_kills [--kills 100] [--seed N] [--out FILE]`.

Meanwhile objects are written and deleted at the source. At the end the two buckets must be equal, byte for byte.
"""

from __future__ import annotations

import argparse
import hashlib
import io
import multiprocessing
import random
import secrets
import sys
import tempfile
import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from pydantic import SecretStr

from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tiering.embedded import Stack
from tiering.regions.mirror import MIRROR_PREFIX, BucketMirror, BucketPair
from tiering.stores.objects.inventory import DifferenceKind
from tiering.stores.objects.s3 import S3Objects

SECONDS_MAX = 3.0
WRITTEN_A_KILL = 40
DELETED_A_KILL = 8
WINDOW = timedelta(seconds=1)


def mirror_until_killed(pair: BucketPair) -> None:
    BucketMirror(pair, WINDOW, None).run(threading.Event(), print)


def change(source: S3Objects, choice: random.Random, round_number: int) -> None:
    """Write and delete objects as moves, WAL archiving and retention do."""
    for number in range(WRITTEN_A_KILL):
        folder = choice.choice(["log/a", "lake/bars", "lake/bars-2", "catalogue"])
        key = f"{folder}/{round_number:05}-{number:03}-{choice.getrandbits(32):08x}"
        data = choice.randbytes(choice.choice([0, 10, 5_000, 200_000]))
        source.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
    there = [stat.key for stat in source.list()]
    source.delete(choice.sample(there, min(DELETED_A_KILL, len(there) // 2)))


def carry_out(kills: int, seed: int) -> dict[str, int]:
    """Kill the mirror so often, let a last one end its work, and compare."""
    choice = random.Random(seed)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    with (
        tempfile.TemporaryDirectory(prefix="tiering-mirror-kills-") as directory,
        Stack(Path(directory) / ".stack", services={"s3"}) as stack,
    ):
        source = S3Objects(stack.s3.url, "home", *map(SecretStr, stack.s3.credentials))
        pair = BucketPair("lake", "us-west-2", source, replace(source, bucket="there"))
        for bucket in (pair.source, pair.target):
            bucket.ensure_bucket()
        for number in range(kills):
            process = context.Process(target=mirror_until_killed, args=(pair,), daemon=True)
            process.start()
            change(source, choice, number)
            process.join(choice.uniform(0, SECONDS_MAX))
            process.kill()
            process.join()
        return _judge(pair)


def _judge(pair: BucketPair) -> dict[str, int]:
    last = BucketMirror(pair, WINDOW, None)
    home = {stat.key for stat in pair.source.list()}
    before = -1
    while (left := len(_there(pair) ^ home)) and (left != before or last.done.rounds < 10):
        before = left
        last.catch_up()
        threading.Event().wait(WINDOW.total_seconds())
    kinds = [found.kind for found in last.compare(datetime.now(UTC) + timedelta(days=1), read=True) if found]
    counts = {"lost": kinds.count(DifferenceKind.MISSING), "doubled": len(_there(pair) - home)}
    return counts | {"changed": kinds.count(DifferenceKind.DIFFERS), "objects": len(home)}


def _there(pair: BucketPair) -> set[str]:
    return {stat.key for stat in pair.target.list() if not stat.key.startswith(MIRROR_PREFIX)}


def main() -> int:
    """Run it; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.mirror_kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    print(f"mirror kills: seed {seed}", flush=True)
    counts = carry_out(arguments.kills, seed)
    objects = counts.pop("objects")
    is_clean = not any(counts.values())
    row = {"name": "regions.mirror_kill", "seed": seed, "kills": arguments.kills, **counts, "ok": is_clean}
    merge(arguments.out, [row])
    print(f"mirror kills: {arguments.kills}; {objects} objects compared by their bytes; {counts}")
    return 0 if is_clean else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("mirror kills", main))
