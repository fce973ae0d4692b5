"""The full demo's scaling step, which adds a master to the Redis Cluster and removes it again.

A simulated application keeps reading and writing user sessions meanwhile.
"""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

from deployments.demo.report import DemoFailed
from deployments.demo.terminal import say
from tiering.access import SESSION, SyncAccess, open_sync_access
from tiering.context import load_policies
from tiering.model.text import plural
from tiering.scaling import RedisStore
from tiering.scaling import api as scaling
from tiering.settings import Settings

USERS = 300


class SessionApplication:
    """An application that reads and then updates one user's session after another."""

    def __init__(self, access: SyncAccess) -> None:
        self._access = access
        self.stopping = threading.Event()
        self.written: dict[str, int] = {}

    def update_sessions(self) -> None:
        """Read and update sessions until `stopping` is set. A failed call or a wrong value raises an exception at
        once.
        """
        for number in itertools.count():
            user = f"demo-{number % USERS}"
            self.check(user)
            self._access.put(SESSION.key(user), number)
            self.written[user] = number
            if self.stopping.is_set():
                return

    def check(self, user: str) -> None:
        """Check that a session has the value that was last written."""
        value = self._access.get(SESSION.key(user))
        if value != self.written.get(user):
            raise DemoFailed(f"the session of {user} is {value}, expected {self.written.get(user)}")


def scale_redis(settings: Settings) -> None:
    """Add a master and remove it again, and print a line for each step."""
    policies = load_policies(settings.policies)
    with open_sync_access(settings, policies=policies) as access, ThreadPoolExecutor(1, "sessions") as pool:
        sessions = SessionApplication(access)
        future = pool.submit(sessions.update_sessions)
        try:
            masters = scaling.inspect_store(RedisStore(settings), datetime.now(UTC)).nodes
            for count in (masters + 1, masters):
                scaling.scale_to(RedisStore(settings), count, datetime.now(UTC))
                write_count = max(sessions.written.values(), default=0)
                say(f"{count} masters share the keys; {plural(write_count, 'session write')} so far")
        finally:
            sessions.stopping.set()
        future.result()
        for user in sessions.written:
            sessions.check(user)
        say("every session has its last written value, and no call failed")
