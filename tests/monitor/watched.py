"""A new user's project whose notifications and pings go to receivers of the test."""

import json
import os
import time
from contextlib import contextmanager

from tests.cli.new_project import Project
from tests.support.servers.receivers import http_receiver
from tests.support.setups.installation import Installation
from tiering.monitor.api import Monitor

UNRELATED = ("StorageFills", "ReplicationLags")
"""Alerts about this machine's disk, and about the slots that other tests leave."""

LONG_AGO_DAYS = 100
AGE_NOTES = r"UPDATE tiering.note SET content = regexp_replace(content, '\d{4}(-..-..T)', '2020\1', 'g')"


def list_alerts(document):
    """Return the alerts of `tiering health --json` as pairs of name and subject."""
    return {(alert["alert"], alert["of"]) for alert in document["alerts"] if alert["alert"] not in UNRELATED}


def age_policy(file):
    """Make the policy's jobs have waited for months."""
    saved_at = time.time() - LONG_AGO_DAYS * 86_400
    os.utime(file, (saved_at, saved_at))


def poll_for_hours(directory):
    """Run a monitor whose clock advances by two hours, so that every alert has fired and has been sent."""
    with Installation(directory).entered():
        monitor = Monitor(print)
        with monitor.open_poller(0.0, answer_seconds=600) as poller:
            for seconds in (3600, 3660, 7200, 7260):
                poller.poll(time.time() + seconds)
            monitor.deliver(time.time() + seconds)


class WatchedProject(Project):
    def __init__(self, settings, directory, port, requests):
        super().__init__(settings, directory)
        self.policy = directory / "policies.yaml"
        self._requests = requests
        self.variables = self.new_terminal
        self.add_settings(
            HOT_PG_URL=self.url,
            LAKE=directory / "lake",
            NOTIFY_URLS=f"json://127.0.0.1:{port}/hook",
            PING_URL=f"http://127.0.0.1:{port}/ping",
        )

    def add_settings(self, **values):
        with (self.directory / ".env").open("a") as file:
            file.writelines(f"TIERING_{name}={value}\n" for name, value in values.items())

    def install(self, **policy):
        self.write_policy(**policy)
        self.tiering("install")
        for alert in UNRELATED:
            self.tiering("alerts", "silence", alert, "--reason", "not under test")

    def alerts(self, *words):
        """Run `tiering health`, whose exit code must agree with its alerts."""
        done = self.tiering("health", "--json", *words, code=None)
        document = json.loads(done.stdout)
        assert done.returncode == (3 if document["alerts"] else 0), done.stderr
        return list_alerts(document)

    def take_messages(self):
        """Return the new lines of notifications, with "ping" for each ping."""
        lines = [line for request in self._requests for line in request.get("message", "ping").splitlines()]
        self._requests.clear()
        return lines

    def age_job_records(self):
        self.sql(AGE_NOTES)
        age_policy(self.policy)


@contextmanager
def watched_project(settings, directory):
    with http_receiver() as (port, requests):
        yield WatchedProject(settings, directory, port, requests)
