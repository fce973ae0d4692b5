"""The bucket mirror over a link with 80 ms round-trip time: its replication lag, and what a comparison detects."""

from __future__ import annotations

import hashlib
import io
import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

import tiering.embedded.regions.relay as relay
from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Group, Row
from tiering.regions.mirror import BucketMirror, BucketPair
from tiering.stores.objects.s3 import S3Objects

DELAY_MS = 40
EVERY_SECONDS = 0.1
SIZE_BYTES = 51_200
LAG_SECONDS_MAX = 5.0
DAY = timedelta(days=1)


@contextmanager
def far(ground: BenchmarkContext, url: str) -> Iterator[str]:
    """Proxy a server with 40 ms of latency each way."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    file = ground.directory / "line.json"
    file.write_text(json.dumps({"delay_ms": DELAY_MS, "is_cut": False, "ports": [[port, urlsplit(url).port]]}))
    with subprocess.Popen([sys.executable, "-I", Path(relay.__file__), file]) as process:
        try:
            while socket.socket().connect_ex(("127.0.0.1", port)):
                time.sleep(0.05)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


def put(objects: S3Objects, key: str) -> None:
    data = hashlib.sha256(key.encode()).digest() * (SIZE_BYTES // 32)
    objects.put_new(key, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())


@contextmanager
def running(mirror: BucketMirror, ground: BenchmarkContext) -> Iterator[None]:
    """Let a mirror follow while the body runs, however that ends."""
    stop = threading.Event()
    worker = threading.Thread(target=mirror.run, args=(stop, ground.say))
    worker.start()
    try:
        yield
    finally:
        stop.set()
        worker.join()


def measure(ground: BenchmarkContext) -> Iterator[Row]:
    """Write ten objects a second and time their arrival; then delete one copy and corrupt another."""
    settings = ground.stack.settings()
    count = ground.size(30, 300)
    source = S3Objects(settings.s3_url, "bench-home", settings.s3_access_key, settings.s3_secret_key)
    target = replace(source, bucket="bench-there")
    for bucket in (source, target):
        bucket.ensure_bucket()
    with far(ground, settings.s3_url) as url:
        mirror = BucketMirror(BucketPair("backups", "far", source, replace(target, endpoint_url=url)), DAY, None)
        put(source, f"log/{0:08}")
        mirror.catch_up()
        written = {}
        seen = {}
        with running(mirror, ground):
            for number in range(1, count + 1):
                written[f"log/{number:08}"] = time.monotonic()
                put(source, f"log/{number:08}")
                _note(target, seen)
                time.sleep(EVERY_SECONDS)
            while len(seen) <= count:
                _note(target, seen)
                time.sleep(EVERY_SECONDS)
        lags = sorted(seen[key] - at for key, at in written.items())
        lag = lags[int(len(lags) * 0.99)]
        middle = lags[len(lags) // 2]
        note = f"{count} objects of 51 kB, ten a second, 80 ms there and back; half of them within {middle:.2f} s"
        yield Row("regions.mirror_lag_p99_s", "s", lag, None, "", None, LAG_SECONDS_MAX, lag <= LAG_SECONDS_MAX, note)

        flipped = f"log/{count // 2:08}"
        missing = f"log/{count // 3:08}"
        target.delete([flipped, missing])
        target.put_new(flipped, io.BytesIO(data := b"x" * SIZE_BYTES), SIZE_BYTES, hashlib.sha256(data).hexdigest())
        began = time.monotonic()
        found = {one.key: str(one.kind) for one in mirror.compare(datetime.now(UTC) + DAY, read=True) if one}
        rate = (count + 1) / (time.monotonic() - began)
        is_right = found == {flipped: "differs", missing: "missing"}
        note = f"every byte read; one flipped and one missing object {'named' if is_right else f'NOT named: {found}'}"
        yield Row("regions.mirror_compared_per_s", "objects/s", rate, None, "", None, 0.0, is_right, note)


def _note(target: S3Objects, seen: dict[str, float]) -> None:
    for stat in target.list("log/"):  # all of them: eight lanes bring them out of order
        seen.setdefault(stat.key, time.monotonic())


NAMES = ("regions.mirror_lag_p99_s", "regions.mirror_compared_per_s")
GROUPS = (Group(NAMES, measure, full_only=NAMES[:1]),)
