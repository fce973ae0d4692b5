"""A persistent queue for the monitor's alert notifications.

Each notification stays in the queue until every channel, such as email or Slack, has accepted it. The queue survives a
restart of the monitor.
"""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from pydantic import SecretStr

from tiering.process.files import replace_file
from tiering.recovery import Notice, send_to_url

VERSION = 1
RETRY_SECONDS_MIN = 30.0
RETRY_SECONDS_MAX = 1800.0
KEEP_SECONDS = 3 * 86_400.0
MESSAGES_MAX = 100
"""The maximum number of queued messages per channel. Older messages are dropped."""


@dataclass(frozen=True, slots=True)
class PendingMessage:
    """A notification that one channel, such as an email address or a webhook, has not accepted yet.

    Attributes:
        channel: The SHA-256 hash of the channel's URL. The URL itself is a secret.
        problem: Why the last delivery attempt failed. It is empty before the first attempt.
    """

    channel: str
    title: str
    body: str
    is_good: bool
    created_at: float
    retry_at: float
    problem: str = ""


class Outbox:
    """A persistent queue of notifications, which delivers each channel's messages in order.

    Channels are retried separately, so one channel's failure does not cause duplicates on the other channels.

    Args:
        urls: The Apprise URLs of the notification channels, separated by whitespace.
        file: The file in which undelivered messages are kept across restarts.
        report: A function that is called for each failed attempt to deliver a message.
    """

    def __init__(self, urls: SecretStr | None, file: Path | None, report: Callable[[str], None]) -> None:
        url_list = urls.get_secret_value().split() if urls else []
        self._urls = {hashlib.sha256(url.encode()).hexdigest(): SecretStr(url) for url in url_list}
        self._file = file
        self._report = report
        self._lock = threading.Lock()
        saved = self._load()
        self._queues: dict[str, list[PendingMessage]] = {}
        for channel in self._urls:
            self._queues[channel] = [message for message in saved if message.channel == channel]

    def add(self, notice: Notice, now: float) -> None:
        """Queue a notice for every channel."""
        with self._lock:
            for channel, queue in self._queues.items():
                queue.append(PendingMessage(channel, notice.title, notice.body, notice.is_good, now, now))
            self._save()

    def deliver(self, now: float) -> None:
        """Send the queued notifications that are due, to all channels in parallel. Call from one thread only."""
        if channels := [channel for channel, queue in self._queues.items() if queue and queue[0].retry_at <= now]:
            with ThreadPoolExecutor(len(channels), "deliver") as pool:
                list(pool.map(partial(self._deliver_to, now=now), channels))

    def problems(self) -> list[str]:
        """Say why each failing channel did not accept its oldest message."""
        with self._lock:
            return [queue[0].problem for queue in self._queues.values() if queue and queue[0].problem]

    def _deliver_to(self, channel: str, now: float) -> None:
        queue = self._queues[channel]
        with self._lock:
            queue[:] = [message for message in queue[-MESSAGES_MAX:] if now - message.created_at <= KEEP_SECONDS]
        while queue:
            message = queue[0]
            delivery = send_to_url(self._urls[channel], Notice(message.title, message.body, message.is_good))
            with self._lock:
                if delivery.problem:
                    delay = min(max(now - message.created_at, RETRY_SECONDS_MIN), RETRY_SECONDS_MAX)
                    problem = f"{delivery.channel}: {delivery.problem}"
                    queue[0] = replace(message, retry_at=now + delay, problem=problem)
                    self._report(f"the notification was not delivered ({problem}); retrying in {delay:.0f} s")
                else:
                    del queue[0]
                self._save()
            if delivery.problem:
                return

    def _load(self) -> list[PendingMessage]:
        """Read the saved pending messages. Return an empty list if the file is missing or unreadable."""
        with suppress(OSError, ValueError, KeyError, TypeError):
            if self._file and (saved := json.loads(self._file.read_bytes()))["version"] == VERSION:
                return [PendingMessage(**fields) for fields in saved["messages"]]
        return []

    def _save(self) -> None:
        """Save the pending messages. Ignore write errors, so that a full disk cannot block its own alert."""
        if self._file is None:
            return
        messages = [asdict(message) for queue in self._queues.values() for message in queue]
        with suppress(OSError), replace_file(self._file) as handle:
            handle.write(json.dumps({"version": VERSION, "messages": messages}).encode())
