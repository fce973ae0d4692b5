"""Empty MongoDB and S3 servers to restore into. They are always stopped and removed when the block exits."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import SecretStr

from tiering.embedded.scratch.directories import scratch_directory
from tiering.embedded.stack import Stack


@contextmanager
def scratch_mongo(parent: Path | None = None) -> Iterator[SecretStr]:
    """Start an empty MongoDB that does not run TTL indexes; yield its URL, without a database name."""
    with scratch_directory(parent, "tiering-scratch-") as path:
        stack = Stack(path, {"mongo"}, may_download=False)
        stack.mongo.parameters["ttlMonitorEnabled"] = "false"
        with stack:
            yield SecretStr(stack.mongo.url(""))


@contextmanager
def scratch_s3(parent: Path | None = None) -> Iterator[Stack]:
    """Start a temporary, empty S3 server within the block. The yielded object's `s3` has its URL, credentials and a
    client.
    """
    with scratch_directory(parent, "tiering-scratch-") as path, Stack(path, {"s3"}, may_download=False) as stack:
        yield stack


@contextmanager
def scratch_objects(parent: Path | None = None) -> Iterator[tuple[str, SecretStr, SecretStr]]:
    """Start an empty object store; yield its URL, access key and secret key."""
    with scratch_s3(parent) as stack:
        access, secret = stack.s3.credentials
        yield stack.s3.url, SecretStr(access), SecretStr(secret)
