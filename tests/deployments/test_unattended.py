"""A whole installation with nobody watching: a power cut, blocked moves, dead processes, and what crashes leave."""

from __future__ import annotations

import json
import os
import signal
import socket
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import httpx
import psutil
import pytest
from pymongo import MongoClient

from deployments.external import BACKUP_WORKER, WORKER, worker_name
from deployments.runs import read_runs, reconcile
from deployments.runtime import bringup
from deployments.runtime.lost_runs import SILENCE_MAX, LostRuns
from tests.suites.faults.power_cuts import BACKUP, TO_COLD, TO_WARM, installed
from tests.support.servers.shared_prefect import add_run
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.wait import run_program
from tiering.embedded.ports import choose_port, is_port_open
from tiering.embedded.processes import ServerCommand, is_running, spawn, stop_process
from tiering.launch import command_of


@pytest.fixture(scope="module")
def installation():
    with installed() as site:
        yield site
        site.ok("down", "--gateway")


@pytest.fixture
def site(installation):
    """The installation, started again if a test has stopped it."""
    if not installation.processes():
        installation.run("up")
    return installation


@contextmanager
def blocked_commits(site):
    """Let moves copy their units, and wait before they commit."""
    with site.stack.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("BEGIN; LOCK TABLE tiering.unit IN SHARE MODE")
        yield


def active_slots(site, name):
    return site.api.find("/deployments/name", name)["global_concurrency_limit"]["active_slots"]


def test_after_a_power_cut_in_a_move_up_is_all_it_takes(site):
    site.add_old_days(1)
    with blocked_commits(site):
        run = site.submit(TO_WARM)
        site.wait_until(lambda: site.sql("SELECT 1 FROM tiering.move WHERE state = 'VERIFIED'"), "a verified copy")
        site.cut_power()
    checked = site.tiering("status", "--check")
    assert (checked.code, "`tiering up`" in checked.err) == (1, True)
    site.run("up")
    assert site.state(run)["type"] == "CRASHED"
    move = site.submit(TO_WARM)
    site.back_up()
    site.complete(move)
    site.check_data()
    site.check_leftovers()


@pytest.mark.slow
def test_a_backup_runs_while_blocked_moves_fill_the_worker(site):
    places = os.cpu_count() or 1
    deployment = site.api.find("/deployments/name", TO_COLD)
    path = f"/deployments/{deployment['id']}"
    site.api.request("PATCH", path, {"concurrency_limit": places + 1})
    with site.stack.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("BEGIN; LOCK TABLE tiering.move IN ACCESS EXCLUSIVE MODE")
        moves = [site.submit(TO_COLD) for _ in range(places + 1)]
        site.wait_until(lambda: [site.state(run)["type"] for run in moves].count("RUNNING") == places, "a full worker")
        site.back_up()
        assert sorted(site.state(run)["type"] for run in moves) == [*["RUNNING"] * places, "SCHEDULED"]
    for run in moves:
        site.complete(run)
    site.api.request("PATCH", path, {"concurrency_limit": 1})
    site.check_data()


@pytest.mark.slow
def test_runs_of_different_flows_on_one_dataset_need_no_other_lock_than_the_lease(site):
    site.add_old_days(2)
    site.complete(site.submit(TO_WARM))
    site.add_old_days(2)
    for run in [site.submit(TO_WARM), site.submit(TO_COLD), site.submit("expire/telemetry")]:
        site.complete(run)
    site.check_data()


@pytest.mark.slow
def test_silent_runs_and_leaked_slots_are_cleared_at_the_second_check(site):
    sweep, compact = (site.api.find("/deployments/name", name) for name in ("sweep/all", "compact/all"))
    lost = [add_run(site.api, sweep, state) for state in ("RUNNING", "CANCELLING")]
    beating = add_run(site.api, site.api.find("/deployments/name", "reconcile/all"), "RUNNING")
    later = datetime.now(UTC) + SILENCE_MAX + timedelta(seconds=1)
    beat = {"event": "prefect.flow-run.heartbeat", "resource": {"prefect.resource.id": f"prefect.flow-run.{beating}"}}
    site.api.request("POST", "/events", [beat | {"id": beating, "occurred": later.isoformat()}])
    stored = {"filter": {"id": {"id": [beating]}, "occurred": {"until": (later + SILENCE_MAX).isoformat()}}}
    site.wait_until(lambda: site.api.request("POST", "/events/filter", stored)["events"], "the heartbeat to be stored")
    limit = f"/v2/concurrency_limits/{compact['global_concurrency_limit']['id']}"
    site.api.request("PATCH", limit, {"active_slots": 1})

    checker = LostRuns()
    assert list(checker.check(site.api, later)) == []
    assert len(list(checker.check(site.api, later))) == 3
    assert [site.state(run)["type"] for run in (*lost, beating)] == ["CRASHED", "CRASHED", "RUNNING"]
    assert active_slots(site, "compact/all") == active_slots(site, "sweep/all") == 0

    site.api.request("PATCH", limit, {"active_slots": 1})
    paused = add_run(site.api, sweep, "PAUSED")
    assert reconcile(site.api, "local") == 2
    assert (site.state(paused)["type"], active_slots(site, "compact/all")) == ("CRASHED", 0)


def add_task_run(site, run, state):
    body = {"flow_run_id": run, "task_key": "copy", "dynamic_key": state, "state": {"type": state}}
    return site.api.request("POST", "/task_runs/", body)["id"]


def task_states(site, task_runs):
    return [site.api.find("/task_runs", task_run)["state_type"] for task_run in task_runs]


@pytest.mark.slow
def test_task_runs_end_with_their_crashed_flow_run(site):
    sweep = site.api.find("/deployments/name", "sweep/all")
    crashed = add_run(site.api, sweep, "CRASHED")
    tasks = [add_task_run(site, crashed, state) for state in ("RUNNING", "PENDING", "COMPLETED")]
    tasks.append(add_task_run(site, add_run(site.api, sweep, "RUNNING"), "RUNNING"))
    list(LostRuns().check(site.api, datetime.now(UTC)))
    assert task_states(site, tasks) == ["CRASHED", "CRASHED", "COMPLETED", "RUNNING"]
    reconcile(site.api, "local")
    assert task_states(site, tasks) == ["CRASHED", "CRASHED", "COMPLETED", "CRASHED"]


@pytest.mark.slow
def test_a_dead_worker_ends_only_its_own_runs_and_its_scheduled_backup_is_repeated(site):
    state = site.stack.state
    backup = site.api.find("/deployments/name", BACKUP)
    schedules = f"/deployments/{backup['id']}/schedules"
    (schedule,) = site.api.request("POST", schedules, [{"schedule": {"interval": 86_400}, "active": True}])
    site.api.request("POST", f"/deployments/{backup['id']}/schedule", {"min_runs": 1, "max_runs": 1})
    lost = read_runs(site.api, [backup], ["SCHEDULED"])[0]["id"]
    site.api.request("PATCH", f"/flow_runs/{lost}/labels", {"prefect.worker.name": worker_name(state, BACKUP_WORKER)})
    site.api.request("POST", f"/flow_runs/{lost}/set_state", {"state": {"type": "PENDING"}, "force": True})
    site.api.request("DELETE", f"{schedules}/{schedule['id']}")
    backup_count = len(read_runs(site.api, [backup], ["COMPLETED"]))

    site.add_old_days(1)
    with blocked_commits(site):
        move = site.submit(TO_WARM)
        site.wait_for_start(move)
        for dead, alive, move_state in ((BACKUP_WORKER, WORKER, "RUNNING"), (WORKER, BACKUP_WORKER, "CRASHED")):
            survivor = state.process(alive)
            stop_process(state.process(dead), signal.SIGKILL, 60)
            site.run("up")
            assert is_running(survivor)
            assert (site.state(lost)["type"], site.state(move)["type"]) == ("CRASHED", move_state)
            site.wait_until(lambda: len(read_runs(site.api, [backup], ["COMPLETED"])) > backup_count, "the backup")
    site.complete(site.submit(TO_WARM))


@pytest.mark.slow
def test_a_run_that_is_being_submitted_survives_a_crash_of_prefects_database(site):
    fork_server = site.stack.state.process(bringup.FORK_SERVER)
    log = site.stack.directory / "logs" / f"{bringup.SERVER}.log"
    os.kill(fork_server.pid, signal.SIGSTOP)  # holds the run before its first request
    try:
        # Prefect's five retries last a minute, which a busy machine may need for `up`.
        deployment = site.api.find("/deployments/name", TO_WARM)
        variables = deployment["job_variables"]["env"] | {"PREFECT_CLIENT_MAX_RETRIES": "10"}
        path = f"/deployments/{deployment['id']}/create_flow_run"
        run = site.api.request("POST", path, {"job_variables": {"env": variables}})["id"]
        site.wait_until(lambda: site.api.find("/flow_runs", run)["infrastructure_pid"], "the run's process")
        pid = site.api.find("/flow_runs", run)["infrastructure_pid"]
        offset = log.stat().st_size
        stop_process(site.stack.state.process("postgres"), signal.SIGQUIT, 60)
    finally:
        os.kill(fork_server.pid, signal.SIGCONT)
    site.wait_until(lambda: b"in read_flow_run\n" in log.read_bytes()[offset:], "the run's request to fail")
    site.run("up")
    assert psutil.pid_exists(int(pid)) or site.state(run)["type"] == "COMPLETED", site.state(run)
    site.complete(run)


def restart_services(site, **variables):
    stop_process(site.stack.state.process(bringup.FORK_SERVER), signal.SIGTERM, 60)
    return run_up(site, **variables)


def run_up(site, code=0, **variables):
    done = run_program(command_of("tiering.cli", "up", "--json"), site.directory, site.environment | variables)
    assert done.returncode == code, done.stderr
    return json.loads(done.stdout), done.stderr


@pytest.mark.slow
def test_up_waits_for_the_monitor_at_the_users_address_and_says_if_it_does_not_answer(site):
    port = choose_port(set())
    settings = {"TIERING_MONITOR_LISTEN": f"127.0.0.1:{port}", "TIERING_MONITOR_LOGIN": "me:mine"}
    with socket.create_server(("127.0.0.1", port)):
        document, printed = restart_services(site, code=1, **settings)
    assert "monitor does not answer" in printed
    assert list(document["not_answering"]) == ["monitor"]
    assert "in use" in document["not_answering"]["monitor"]

    document, printed = restart_services(site, **settings)
    assert (document["monitor"], document["not_answering"]) == (f"http://127.0.0.1:{port}", {})
    assert httpx.get(f"{document['monitor']}/metrics", auth=("me", "mine"), timeout=60).status_code == 200
    assert site.sql("SELECT active FROM pg_replication_slots WHERE slot_name = 'tiering'") == [(True,)]
    assert "tiering install" not in printed


@pytest.mark.slow
def test_links_open_the_ui_that_the_printed_address_opens(site):
    assert f"PREFECT_UI_URL={bringup.ui_url(site.stack.directory)}/v2\n" in (site.directory / ".env").read_text()


@contextmanager
def supervised(site, **variables):
    log = site.directory / "supervisor.log"
    log.unlink(missing_ok=True)
    command = command_of("tiering.cli", "up", "--foreground")
    supervisor = spawn(ServerCommand("supervisor", command, log, site.environment | variables, site.directory))
    try:
        site.wait_until(lambda: "supervising" in log.read_text() or not is_running(supervisor), "the supervisor")
        assert is_running(supervisor), log.read_text()
        yield supervisor, log
    finally:
        stop_process(supervisor, signal.SIGKILL, 60)  # on SIGTERM it would stop the stack, which the next test needs


def kill_and_await_restart(site, *names):
    state = site.stack.state
    killed = {name: state.process(name) for name in names}
    for process in killed.values():
        os.kill(process.pid, signal.SIGKILL)

    def is_back(name):
        return state.process(name) != killed[name] and is_running(state.process(name))

    site.wait_until(lambda: all(map(is_back, names)) and not state.is_locked(), f"new processes for {names}")


@pytest.mark.slow
def test_the_supervisor_restarts_what_dies_but_not_what_was_stopped(site):
    address = f"tiering-test-{os.getpid()}"
    systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    systemd.bind(f"\0{address}")
    with systemd, supervised(site, NOTIFY_SOCKET=f"@{address}") as (_, log):
        assert systemd.recv(100, socket.MSG_DONTWAIT) == b"READY=1"
        assert "already running" in site.run("up", "--foreground", code=1).stderr
        kill_and_await_restart(site, "postgres", bringup.BACKUP_WORKER, bringup.FORK_SERVER)
        site.ok("status", "--check")

        site.ok("stack", "stop", "s3")
        kill_and_await_restart(site, "postgres")
        os.kill(site.stack.state.process(bringup.WORKER).pid, signal.SIGKILL)
        site.wait_until(lambda: f"not restarting {bringup.WORKER}" in log.read_text(), "the supervisor to wait")
        assert site.stack.state.process("s3") is None
        site.run("stack", "start", "s3")
        site.wait_until(lambda: is_running(site.stack.state.process(bringup.WORKER)), "the worker")
        site.add_old_days(1)
        site.complete(site.submit(TO_WARM))


def assert_gateway_serves(site, port):
    site.wait_until(lambda: is_port_open(port), "a gateway")
    with MongoClient("127.0.0.1", port, username="admin", password="of-a-test") as client:
        assert client.app.users.find_one() == {"_id": 1}


@pytest.fixture
def gateway(site, tmp_path):
    """The port and the variables of a gateway to an application's MongoDB, which the next `up` with them starts."""
    with standalone_mongo(tmp_path) as url:
        with MongoClient(url.get_secret_value()) as client:
            client.app.users.insert_one({"_id": 1})
        stop_process(site.stack.state.process(bringup.FORK_SERVER), signal.SIGTERM, 60)
        port = choose_port(set())
        yield port, {"TIERING_PLATFORM_URL": url.get_secret_value(), "TIERING_GATEWAY_LISTEN": f"127.0.0.1:{port}"}


@pytest.mark.slow
def test_down_ends_the_supervisor_and_everything_but_a_gateway_which_serves_until_up(site, gateway):
    port, variables = gateway
    with supervised(site, **variables) as (_, log):
        assert_gateway_serves(site, port)
        processes = site.processes()
        assert "tiering down --gateway" in site.run("down").stderr  # in a shell that lacks the variables
        assert not any(map(is_running, processes))
    assert log.read_text().endswith("stopped\n")
    assert not site.stack.state.processes()
    checked = site.tiering("status", "--check", "--json")
    assert checked.code == 1
    listed = {row["server"] for row in checked.json["servers"]}
    assert listed == {"postgres", "s3", bringup.SERVER, bringup.FORK_SERVER, *bringup.WORKERS}
    assert_gateway_serves(site, port)

    run_up(site, **variables)
    assert site.stack.state.detached_gateway() is None
    assert_gateway_serves(site, port)


@pytest.mark.slow
def test_the_supervisor_backs_off_while_a_restart_fails_and_stops_all_on_sigterm(site):
    policy = site.directory / "deployments" / "policies.yaml"
    text = policy.read_text()
    with supervised(site) as (supervisor, log):
        postgres = site.stack.state.process("postgres")
        policy.write_text("datasets: [")
        os.kill(site.stack.state.process(bringup.WORKER).pid, signal.SIGKILL)
        site.wait_until(lambda: "; restarting in 8 s" in log.read_text(), "two failed restarts")
        assert is_running(postgres)
        policy.write_text(text)
        site.wait_until(lambda: is_running(site.stack.state.process(bringup.WORKER)), "the worker")
        processes = list(site.stack.state.processes().values())
        os.kill(supervisor.pid, signal.SIGTERM)
        site.wait_until(lambda: not is_running(supervisor), "the supervisor to exit")
        assert not any(map(is_running, processes))
    assert "database system is shut down" in (site.stack.directory / "logs" / "postgres.log").read_text()
