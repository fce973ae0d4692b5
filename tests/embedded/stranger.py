"""What another local user without credentials can access: tries every file, socket and port of a stack."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from typing import Any

import psycopg2
import redis
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tiering.embedded import Stack
from tiering.embedded.processes import find_descendants

STRANGER = 54321
SECONDS_MAX = 5.0
MONGOD_NOTICE = b"It looks like you are trying to access MongoDB over HTTP on the native driver port.\r\n"
PREFECT = (
    "POST /api/deployments/filter",
    "POST /api/flow_runs/filter",
    "GET /api/work_pools/local",
    "GET /api/admin/settings",
)
SEAWEED = (
    *("GET /buckets/", "GET /buckets/tiering-files/", "PUT /buckets/tiering-files/x", "DELETE /buckets/tiering-files"),
    *("GET /dir/status", "GET /dir/assign", "GET /vol/status", "GET /col/delete?collection=none", "POST /submit"),
    *("GET /1,01", "GET /ui/index.html", "GET /tiering-files", "PUT /tiering-files/x", "GET /stats/disk"),
)


def ports_of(stack: Stack) -> list[int]:
    """List the TCP ports on which any process of a stack listens."""
    roots = [process.pid for process in stack.state.processes().values()]
    pids = {*roots, *(child.pid for root in roots for child in find_descendants(root))}
    sockets = set()
    for pid in pids:
        for link in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(OSError):
                sockets.add(os.readlink(link))
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    listening = [row for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets]
    return sorted({int(row[1].partition(":")[2], 16) for row in listening})


def as_stranger(find: Callable[[], Iterator[str]]) -> list[str]:
    """Run a function as another user, if this process may switch users; return what it yields."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        answer = ["the stranger fell: see stderr"]
        try:
            if os.geteuid() == 0:
                os.setgroups([])
                os.setresgid(STRANGER, STRANGER, STRANGER)
                os.setresuid(STRANGER, STRANGER, STRANGER)
            answer = list(find())
        finally:
            with os.fdopen(writing, "w") as file:
                json.dump(answer, file)
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as file:
        found: list[str] = json.load(file)
    os.waitpid(child, 0)
    return found


def open_files(paths: list[Path]) -> Iterator[str]:
    """Yield the files that can be read, directories that can be listed, and sockets that accept connections."""
    for path in paths:
        with contextlib.suppress(OSError):
            if path.is_socket():
                with socket.socket(socket.AF_UNIX) as client:
                    client.connect(str(path))
            elif path.is_dir():
                os.listdir(path)
            else:
                path.open("rb").close()
            yield str(path)


def open_ports(ports: list[int]) -> Iterator[str]:
    """Yield every request that succeeded without a password, over HTTP or through a driver.

    The ports are tried concurrently, because some never respond to a protocol that they do not speak.
    """
    with ThreadPoolExecutor(len(ports)) as pool:
        yield from chain.from_iterable(pool.map(lambda port: list(_answers(port)), ports))


def _answers(port: int) -> Iterator[str]:
    for request in (*PREFECT, *SEAWEED):
        method, path = request.split()
        request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method=method)
        if method in ("POST", "PUT"):
            request.data = b"{}"
            request.headers = {"Content-type": "application/json"}
        with contextlib.suppress(OSError, urllib.error.HTTPError, ValueError, EOFError), _open(request) as answer:
            page = answer.read(200)
            # Harmless: the login page of Prefect's UI, and mongod's fixed response to HTTP.
            if b"<!DOCTYPE html>" not in page and page != MONGOD_NOTICE:
                yield f"{port}: {request}: {answer.status} {page!r}"
    with contextlib.suppress(psycopg2.Error):
        psycopg2.connect(host="127.0.0.1", port=port, user="tiering", dbname="trading", connect_timeout=3).close()
        yield f"{port}: PostgreSQL"
    with contextlib.suppress(redis.RedisError, OSError, ValueError):
        yield f"{port}: Redis: {redis.Redis(port=port, socket_timeout=SECONDS_MAX).dbsize()} keys"
    with contextlib.suppress(PyMongoError):
        client = MongoClient[dict[str, Any]](port=port, directConnection=True, serverSelectionTimeoutMS=500)
        yield f"{port}: MongoDB: {client.list_database_names()}"


def _open(request: urllib.request.Request) -> Any:
    return urllib.request.urlopen(request, timeout=SECONDS_MAX)
