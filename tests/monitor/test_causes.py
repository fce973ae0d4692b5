"""An outage, a crash or a power cut is notified once, in place of its consequences, and resolves."""

import os
import re
import signal
import subprocess
import threading
import time
from contextlib import closing, suppress
from functools import partial

import pytest
from pydantic import SecretStr

from tests.support.commands import environment
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.launch import command_of
from tiering.model.watched import Sample, Series
from tiering.monitor.api import Monitor
from tiering.monitor.plan.notices import Notification, format_notification
from tiering.monitor.plan.replicas import ReplicaTracker
from tiering.monitor.polling import LATE_SECONDS, PolledStore, Poller
from tiering.monitor.stores.collectors import collect_mongo, collect_postgres
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.postgres.connection import Postgres, fetch_value

ARCHIVER_LAG = Series("replication_lag", "postgresql/main, tiering")
REPLICA_LAG = Series("replication_lag", "postgresql/main, standby")
CRASHED_RUN = Series("run_crashed", "backup/postgresql-full")


class Timeline:
    """A poller that is given its time, the servers that are `down`, and further metrics in `values`."""

    def __init__(self, *targets, **options):
        self.values = {}
        self.down = set()
        self.lines = []
        self._now = time.time()
        servers = [PolledStore(name, partial(self._respond, name), 0) for name in ("s3", "postgresql/hot", "prefect")]
        metrics = PolledStore("check", lambda: Sample(dict(self.values)), 0, is_server=False)
        self._poller = Poller([*targets, *servers, metrics], self._receive, **{"answer_seconds": 600, **options})

    def _respond(self, name):
        if name in self.down:
            raise errors.StoreUnavailable("inspect", name, "connection refused")
        return Sample()

    def _receive(self, notification, state):
        self.lines += format_notification(notification, state.alerts, state.details)[1].splitlines()

    def wait(self, minutes):
        """Let time pass, and return what each new line is about."""
        self.lines = []
        for _ in range(4 * minutes):
            self._now += 15
            self._poller.poll(self._now)
        return [line.partition(":")[0] for line in self.lines]


@pytest.mark.parametrize(
    ("down", "consequences"),
    [
        (["s3"], [ARCHIVER_LAG, Series("archive_gaps", "mongodb/main"), Series("run_failed", "sweep/all")]),
        (["postgresql/hot", "prefect"], [CRASHED_RUN, Series("run_delay")]),
    ],
)
def test_outage_is_notified_in_place_of_its_consequences(down, consequences):
    timeline = Timeline()
    timeline.down = set(down)
    timeline.values = dict.fromkeys(consequences, 1000.0)
    assert timeline.wait(2) == [f"StoreSilent ({down[0]})"]
    assert timeline.wait(15) == []
    timeline.down.remove(down[0])
    assert timeline.wait(5) == [f"StoreSilent ({down[0]}) is resolved."]
    timeline.down.clear()
    timeline.values.clear()
    assert timeline.wait(15) == []


def test_alert_that_is_unrelated_or_outlasts_the_outage_is_sent():
    timeline = Timeline()
    timeline.down = {"s3"}
    timeline.values = dict.fromkeys((ARCHIVER_LAG, REPLICA_LAG, CRASHED_RUN), 1000.0)
    assert timeline.wait(3) == [f"ReplicationLags ({REPLICA_LAG.of})", "StoreSilent (s3)"]
    timeline.down.clear()
    assert timeline.wait(12) == ["StoreSilent (s3) is resolved.", f"ReplicationLags ({ARCHIVER_LAG.of})"]
    timeline.values[Series("run_failed", "sweep/all")] = 1.0
    assert timeline.wait(2) == ["RunFailed (sweep/all)"]
    assert timeline.wait(55) == [f"RunCrashed ({CRASHED_RUN.of})"]


def test_a_lasting_outage_only_delays_related_alerts_and_hides_no_other():
    timeline = Timeline()
    timeline.down = {"postgresql/hot"}
    timeline.values = {CRASHED_RUN: 1.0, Series("archive_gaps", "mongodb/main"): 1.0}
    assert set(timeline.wait(30)) == {"ArchiveGap (mongodb/main)", "StoreSilent (postgresql/hot)"}
    assert f"RunCrashed ({CRASHED_RUN.of})" in timeline.wait(95)


@pytest.mark.parametrize(("minutes", "silences"), [(1, {}), (5, {"StoreSilent": float("inf")})])
def test_outage_that_is_not_notified_holds_nothing_back(minutes, silences):
    timeline = Timeline(silences=lambda: silences)
    timeline.down = {"s3"}
    timeline.values[CRASHED_RUN] = 1.0
    during = timeline.wait(minutes)
    timeline.down.clear()
    assert during + timeline.wait(1) == [f"RunCrashed ({CRASHED_RUN.of})"]


def test_outage_is_notified_while_the_query_for_silences_hangs():
    released = threading.Event()
    timeline = Timeline(silences=lambda: released.wait() and {}, answer_seconds=0.01)
    timeline.down = {"postgresql/hot"}
    try:
        wait_until(lambda: "StoreSilent (postgresql/hot)" in timeline.wait(1), "the notification")
    finally:
        released.set()


@pytest.mark.slow
def test_restart_of_postgresql_between_two_polls_is_notified_with_its_cause(stack_directory):
    name = "postgresql/main"
    expected = [f"ServerRestarted ({name})", f"ServerRestarted ({name}) is resolved."]
    with (
        Stack(stack_directory / "restarted-postgres", {"postgres"}) as stack,
        closing(Postgres(SecretStr(stack.postgres.url("postgres")), name)) as database,
    ):

        def find_checkpointer():
            with suppress(errors.TransientError), database.transaction("inspect", name) as connection:
                return fetch_value(connection, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")

        timeline = Timeline(PolledStore(name, partial(collect_postgres, database, name, ReplicaTracker(name)), 0))
        assert timeline.wait(1) == []
        timeline.values[CRASHED_RUN] = 1.0
        for end, is_crash in ((stack.kill, True), (stack.stop, False)):
            end("postgres")
            stack.restart("postgres")
            assert timeline.wait(4) == expected
            assert ("crashed" in timeline.lines[0]) == is_crash

        killed_pid = find_checkpointer()
        os.kill(killed_pid, signal.SIGKILL)  # as when memory runs out: the postmaster stays
        wait_until(lambda: find_checkpointer() not in (None, killed_pid), "crash recovery")
        assert timeline.wait(4) == expected
        assert "crashed" in timeline.lines[0]


@pytest.mark.slow
def test_restart_of_mongodb_between_two_polls_is_notified(stack_directory):
    name = "mongodb/main"
    with Stack(stack_directory / "restarted-mongo", {"mongo"}) as stack:

        def collect():
            with MongoServer(SecretStr(stack.variables()["TIERING_HOT_MONGO_URL"]), name) as server:
                return collect_mongo(server, name, ReplicaTracker(name))

        timeline = Timeline(PolledStore(name, collect, 0))
        assert timeline.wait(1) == []
        stack.kill("mongo")
        stack.restart("mongo")
        assert timeline.wait(1) == [f"ServerRestarted ({name})"]


@pytest.mark.slow
def test_start_after_a_kill_is_notified_and_one_after_a_stop_is_not(fresh_settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in (environment(fresh_settings) | {"TIERING_MONITOR_FILE": "monitor.npz"}).items():
        monkeypatch.setenv(name, value)

    def start_and_list_messages():
        messages = []
        with Monitor(messages.append).open_poller(15.0) as poller:
            for seconds in (0, 60, 180, 240):
                poller.poll(time.time() + seconds)
        return re.findall(r"UncleanShutdown(?=: Tiering)|UncleanShutdown is resolved", "\n".join(messages))

    monkeypatch.setenv("TIERING_MONITOR_LOGIN", "me:secret")
    command = command_of("tiering.cli", "monitor", "--listen", "127.0.0.1:0")
    for number, expected in (
        (signal.SIGKILL, ["UncleanShutdown", "UncleanShutdown is resolved"]),
        (signal.SIGTERM, []),
    ):
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            assert any("watching the stores" in line for line in process.stderr)
            process.send_signal(number)
            process.communicate()
        assert start_and_list_messages() == expected


@pytest.mark.slow
def test_a_delivery_that_raises_is_reported(fresh_settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in environment(fresh_settings).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TIERING_MONITOR_LOGIN", "me:secret")
    messages = []
    stop = threading.Event()

    def fail(notification, states):
        stop.set()
        raise ValueError("a secret URL")

    monitor = Monitor(messages.append, "127.0.0.1:0", also=fail)
    monitor._events.append((Notification(()), {}))
    monitor.run(stop)
    assert "delivering a notification failed: ValueError" in messages


@pytest.mark.slow
def test_a_slow_check_does_not_hide_the_answers_that_came_before_it():
    quick = PolledStore("quick", lambda: Sample({REPLICA_LAG: 900.0}), 0)
    slow = PolledStore("slow", lambda: time.sleep(LATE_SECONDS + 0.1) or Sample(), 0, is_server=False)
    poller = Poller([quick, slow], answer_seconds=600)

    poller.poll()

    assert set(poller.state.alerts) == {("ReplicationLags", REPLICA_LAG.of)}
    assert not poller.state.silent
