"""A standalone MongoDB with a password, as TradingAgents-CN runs it. STANDALONE_MONGOD names another program."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import SecretStr
from pymongo import MongoClient

from tiering.embedded.binaries import find_mongod
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process


@contextmanager
def standalone_mongo(home: Path, *options: str) -> Iterator[SecretStr]:
    """Start a server, and yield the URL of its root user. The directory is empty, or that of a `failpoint_mongo`."""
    has_user = (home / "WiredTiger").exists()
    port = choose_port(set())
    words = [os.environ.get("STANDALONE_MONGOD") or str(find_mongod()), "--port", str(port), "--dbpath", str(home)]
    words += ["--auth", "--bind_ip=127.0.0.1", "--nounixsocket", "--wiredTigerCacheSizeGB=0.25", *options]
    process = spawn(ServerCommand("mongod", words, home / "log", bare_environment(home), home))
    try:
        with MongoClient[dict[str, object]]("127.0.0.1", port, serverSelectionTimeoutMS=600_000) as anybody:
            anybody.admin.command("ping")
            if not has_user:
                anybody.admin.command("createUser", "admin", pwd="of-a-test", roles=["root"])
        yield SecretStr(f"mongodb://admin:of-a-test@127.0.0.1:{port}/tradingagents?authSource=admin")
    finally:
        stop_process(process, signal.SIGKILL, 30)
