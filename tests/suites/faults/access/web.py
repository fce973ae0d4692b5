"""Send mixed requests to a FastAPI application while its workers and Redis masters are killed and paused.

It runs under uvicorn with uvloop and under `gunicorn --preload` at once, on the same stores. Every reply, and the table
at the end, is compared with `web_model.py`.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import random
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psycopg2
from pydantic import SecretStr

from tests.runner.groups import say
from tests.suites.faults.access.web_model import Register, Write
from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.setups.access_client import client, client_environment, installed
from tiering.embedded import Stack

APP = "tests.suites.faults.access.web_app"
SERVERS = {
    # If a worker is killed during a health check, uvicorn replaces none and does not stop until that times out.
    "uvicorn": f"{APP}:app --loop uvloop --no-access-log --timeout-worker-healthcheck 30 --uds={{socket}}",
    "gunicorn": f"{APP}:preloaded() --preload -k uvicorn.workers.UvicornWorker --timeout 300 --bind=unix:{{socket}}",
}
NODES = [f"redis-{number}" for number in range(1, 7)]
USERS = [f"u-{number}" for number in range(40)]
MIX = {
    ("read", "session"): 25, ("read", "prefs"): 25, ("read", "row"): 25,
    ("write", "session"): 8, ("write", "real_time"): 8, ("write", "analytical"): 6, ("flush", ""): 3,
}  # fmt: skip
FAULTS = (
    ("kill", "gunicorn"), ("kill", "redis"), ("pause", "uvicorn"),
    ("kill", "uvicorn"), ("pause", "redis"), ("pause", "gunicorn"),
)  # fmt: skip
PROBLEMS = ("foreign", "stale", "wrong_rows", "server_errors")
CALLERS = 12
WAIT_SECONDS_MAX = 300


@contextmanager
def serve(server: str, directory: Path, workers: int, environment: dict[str, str]):
    arguments = [word.format(socket=directory / server) for word in SERVERS[server].split()]
    command = [sys.executable, "-m", server, *arguments, f"--workers={workers}", "--log-level=warning"]
    environment = environment | {"HOME": str(directory), "XDG_RUNTIME_DIR": str(directory)}  # for a control socket
    with subprocess.Popen(command, cwd=Path(__file__).parents[4], env=environment, process_group=0) as process:
        try:
            yield
            process.terminate()
            process.wait(WAIT_SECONDS_MAX)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


class Campaign:
    """The callers, the faults, and the model of what was written."""

    def __init__(self, stack: Stack, directory: Path, seed: int) -> None:
        self.stack = stack
        self.directory = directory
        self.dice = random.Random(seed)
        self.counts = Counter(dict.fromkeys(PROBLEMS, 0))
        self.rows = defaultdict(Register)
        self.sessions = defaultdict(Register)
        self.unflushed: dict[str, Write] = {}
        self.last_writer: dict[str, int] = {}
        self.killed_at: dict[int, float] = {}
        self.versions = (f"v{number:07d}" for number in itertools.count())
        self.think_seconds = 0.0
        self.is_over = False

    async def request(self, server: str, line: str):
        """Return the reply; None if the outcome is unknown. A connection per request spreads them over the workers."""
        try:
            reader, writer = await asyncio.open_unix_connection(self.directory / server)
            self.counts["requests"] += 1
            with closing(writer):
                writer.write(f"{line} HTTP/1.0\r\n\r\n".encode())
                head, _, body = (await asyncio.wait_for(reader.read(), WAIT_SECONDS_MAX)).partition(b"\r\n\r\n")
        except ConnectionError, FileNotFoundError:
            return None
        status = int(head.split()[1]) if body else 503
        self.counts[{200: "answered", 503: "unavailable"}.get(status, "server_errors")] += 1
        return json.loads(body) if status == 200 else None

    async def read(self, server: str, kind: str, user: str) -> None:
        began_at = time.monotonic()
        if reply := await self.request(server, f"GET /{kind}/{user}"):
            self.counts[f"{server}_hits"] += reply["source"] == "cache"
            register = (self.sessions if kind == "session" else self.rows)[user]
            if fault := register.fault_of(reply["value"] and reply["value"]["version"], began_at):
                self.counts[fault] += 1
                say(f"{fault}: {kind} of {user} at {began_at}: {reply}, after {list(register.writes.items())[-3:]}")

    async def write(self, server: str, mode: str, user: str) -> None:
        version = next(self.versions)
        write = Write(time.monotonic())
        (self.sessions if mode == "session" else self.rows)[user].writes[version] = write
        if reply := await self.request(server, f"PUT /{mode}/{user}/{version}"):
            write.worker, write.acknowledged_at = reply["worker"], time.monotonic()
            if mode == "analytical":
                self.unflushed[version] = write
                self.last_writer[server] = write.worker
                self.counts[f"{server}_journaled"] += 1
                write.settled_at = self.killed_at.get(write.worker, write.settled_at)
            else:
                write.settled_at = write.acknowledged_at
            if reply["value"]:  # it is in the database, or on a replica
                write.visible_at = write.acknowledged_at

    async def flush(self, server: str, *_: str) -> None:
        earlier = dict(self.unflushed)
        if (reply := await self.request(server, "POST /flush")) and reply["value"]:
            for version, write in earlier.items():
                if write.worker == reply["worker"] and self.unflushed.pop(version, None):
                    write.settled_at = write.visible_at = time.monotonic()

    async def keep_calling(self) -> None:
        while not self.is_over:
            ((action, kind),) = self.dice.choices(list(MIX), list(MIX.values()))
            await getattr(self, action)(self.dice.choice(list(SERVERS)), kind, self.dice.choice(USERS))
            await asyncio.sleep(self.think_seconds)

    async def wait_for_more(self, name: str, count: int) -> None:
        wanted = self.counts[name] + count
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            while self.counts[name] < wanted:
                await asyncio.sleep(0.02)

    async def wait_for_cache(self) -> None:
        """Call slowly until both servers have hits, so that outages do not use up the requests."""
        self.think_seconds = 0.3
        for server in SERVERS:
            await self.wait_for_more(f"{server}_hits", 5)
        self.think_seconds = 0.0

    async def pause(self, pid: int, seconds: float) -> None:
        os.kill(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            os.kill(pid, signal.SIGCONT)

    async def strike_worker(self, action: str, server: str) -> None:
        await self.wait_for_more(f"{server}_journaled", 1)  # so that it has unflushed rows
        worker = self.last_writer[server]
        if action == "pause":
            await self.pause(worker, self.dice.uniform(0.5, 4))
            return
        os.kill(worker, signal.SIGKILL)
        self.killed_at[worker] = time.monotonic()
        for write in self.unflushed.values():
            if write.worker == worker:
                write.settled_at = time.monotonic()

    def is_master(self, node: str) -> bool:
        with self.stack.redis.connect(node) as connection:
            return connection.info("replication")["role"] == "master"

    async def strike_redis(self, action: str) -> None:
        masters = list(filter(self.is_master, NODES))
        self.think_seconds = 0.1
        if action == "pause":  # shorter or longer than the node timeout
            await self.pause(self.stack.pids(self.dice.choice(masters))[0], self.dice.uniform(1, 7))
        else:
            await asyncio.to_thread(self.stack.kill, masters[0])  # at first, the URL's first node
            await asyncio.sleep(6)
            await asyncio.to_thread(self.stack.restart, masters[0])
        await self.wait_for_cache()

    async def run(self, requests: int, faults: int) -> None:
        async with asyncio.TaskGroup() as callers:
            for _ in range(CALLERS):
                callers.create_task(self.keep_calling())
            await self.wait_for_cache()
            for left, (action, victim) in zip(range(faults, 0, -1), itertools.cycle(FAULTS)):
                await self.wait_for_more("answered", max(100, (requests - self.counts["answered"]) // (left + 1)))
                say(f"{self.counts['answered']} answered at {time.monotonic():.2f}: {action} {victim}")
                await (self.strike_redis(action) if victim == "redis" else self.strike_worker(action, victim))
                self.counts[f"{action}_{victim}"] += 1
            await self.wait_for_more("answered", max(100, requests - self.counts["answered"]))
            self.is_over = True

    async def compare_table(self, settings) -> None:
        """Check that every acknowledged write is stored, replaced by a later one, or listed as held back."""
        async with client(settings) as access:
            assert await access.recover() or await access.recover()  # the first may report rows that it held back
            held_back = str(await access.rejected())
        for version, write in self.unflushed.items():
            if version in held_back:
                assert write.worker in self.killed_at, f"{version} was held back, but its worker was not killed"
                self.counts["held_back"] += 1
            else:
                write.visible_at = write.acknowledged_at
        with closing(psycopg2.connect(settings.hot_pg_url.get_secret_value())) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT user_id, settings ->> 'version' FROM hot.user_configurations")
            stored = dict(cursor.fetchall())
        for user in {*USERS, *stored}:
            self.counts["wrong_rows"] += bool(self.rows[user].fault_of(stored.get(user), time.monotonic()))


def carry_out(requests: int, faults: int, workers: int, seed: int) -> Counter[str]:
    """Run the campaign on servers of its own, and return its counts."""
    with tempfile.TemporaryDirectory(prefix="tiering-web-") as temporary, ExitStack() as resources:
        directory = Path(temporary)
        directory.chmod(0o711)
        stack = resources.enter_context(Stack(directory / "stack", services={"postgres", "s3", "redis"}))
        seeds = ",".join(f"127.0.0.1:{stack.state.port(node)}" for node in NODES[:3])
        url = SecretStr(f"{stack.redis.url.rpartition('@')[0]}@{seeds}")
        _, settings = resources.enter_context(installed(stack.settings(), directory / "journal", url))
        campaign = Campaign(stack, directory, seed)
        with ExitStack() as servers:
            for server in SERVERS:
                servers.enter_context(serve(server, directory, workers, client_environment(settings)))
            asyncio.run(campaign.run(requests, faults))
        asyncio.run(campaign.compare_table(settings))
    return campaign.counts


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.access.web", description=__doc__)
    parser.add_argument("--requests", type=int, default=20_000)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(100_000))
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    say(f"web application: seed {arguments.seed}")
    counts = carry_out(arguments.requests, max(len(FAULTS), arguments.requests // 1100), 4, arguments.seed)
    row = {"name": "access.web", "seed": arguments.seed, **counts, "ok": not any(counts[name] for name in PROBLEMS)}
    merge(arguments.out, [row])
    say(row)
    return 0 if row["ok"] else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("web application", main))
