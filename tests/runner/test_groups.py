"""The runner of `make bench` and `make faults`: groups are isolated from each other, and interrupted runs resume."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.runner.groups import PROJECT
from tests.support.wait import run_program, wait_until

pytestmark = pytest.mark.slow

RUNNER = """
import json, sys
from dataclasses import asdict
from pathlib import Path
from tests.support.interrupts import run_interruptible
from tests.runner.groups import Run

here, options = Path(sys.argv[1]), json.loads(sys.argv[2])
commands = {
    name: lambda seed, out, script=script: ["sh", "-c", script, name, str(here), str(out), str(seed)]
    for name, script in options.pop("groups").items()
}
run = Run(commands, here / "report.json", code=here, **options)
sys.exit(run_interruptible("run", lambda: print(json.dumps([asdict(one) for one in run.results()])) or 0))
"""
GOOD = 'echo ran >> "$1/runs"; echo "[{\\"seed\\": $3}]" > "$2"'
SERVER = 'setsid sleep 9999 & echo "$! $TMPDIR" >> "$1/servers"; '
"""Starts a process as servers are started: in its own session, where no signal to the group reaches it."""
BLOCKED = f'test -e "$1/go" && exit; {SERVER} exec sleep 9999'
INTERRUPTED = {"first": GOOD, "second": BLOCKED}


def command(directory, groups, size="small", **options):
    return [sys.executable, "-c", RUNNER, str(directory), json.dumps({"groups": groups, "size": size, **options})]


def run(directory, groups, **options):
    done = run_program(command(directory, groups, **options), PROJECT)
    assert done.returncode == 0, done.stdout + done.stderr
    return {result["name"]: result for result in json.loads(done.stdout.splitlines()[-1])}, done.stdout


def interrupt(directory, how=signal.SIGTERM):
    """Signal a run's process group, as a terminal does, during its second group; let the next run get past that."""
    options = {"cwd": PROJECT, "stdout": subprocess.PIPE, "text": True, "start_new_session": True}
    with subprocess.Popen(command(directory, INTERRUPTED), **options) as runner:
        wait_until(lambda: servers(directory) or runner.poll() is not None)
        os.killpg(runner.pid, how)
        output, _ = runner.communicate()
    assert runner.returncode == 1
    assert_nothing_is_left(directory, 1)
    (directory / "go").touch()
    return output


def servers(directory):
    file = directory / "servers"
    return [line.split(" ", 1) for line in file.read_text().splitlines()] if file.exists() else []


def assert_nothing_is_left(directory, count):
    assert len(servers(directory)) == count
    for pid, temporary in servers(directory):
        assert not psutil.pid_exists(int(pid))
        assert not Path(temporary).exists()


def count_runs(directory):
    return len((directory / "runs").read_text().splitlines())


def test_groups_that_fail_crash_or_hang_leave_nothing_and_do_not_end_the_run(tmp_path):
    groups = {
        "fails": f"{SERVER} {GOOD}; echo the cause; exit 3",
        "crashes": f'{SERVER} echo "[{{" > "$2"; kill -9 $$',
        "hangs": f"{SERVER} exec sleep 9999",
        "spins": f"{SERVER} while :; do echo > /dev/null; done",
        "good": GOOD,
    }
    results, output = run(tmp_path, groups, seed=7, idle_seconds_max=1.5, cpu_seconds_max=0.3)
    assert results["fails"]["problem"] == "exit code 3"
    assert (results["fails"]["rows"], results["fails"]["last_line"]) == ([{"seed": 7}], "the cause")
    assert (results["crashes"]["problem"], results["crashes"]["rows"]) == ("killed by signal 9", [])
    assert results["hangs"]["problem"].startswith("stopped")
    assert results["spins"]["problem"].startswith("stopped")
    assert results["spins"]["cpu_seconds"] > 0.2
    assert (results["good"]["problem"], results["good"]["rows"]) == ("", [{"seed": 7}])
    assert "the cause" in output
    assert "== 5 of 5: good" in output
    assert_nothing_is_left(tmp_path, 4)


def test_an_interrupted_run_resumes_with_its_seed_and_a_finished_one_does_not(tmp_path):
    before = interrupt(tmp_path, signal.SIGINT)
    results, output = run(tmp_path, INTERRUPTED)
    assert "resuming after 1 of 2" in output
    assert (count_runs(tmp_path), results["second"]["problem"]) == (1, "")
    (row,) = results["first"]["rows"]
    assert all(f"seed {row['seed']}\n" in text for text in (before, output))
    run(tmp_path, INTERRUPTED)
    assert count_runs(tmp_path) == 2


def test_a_run_at_another_size_neither_resumes_nor_discards_the_interrupted_one(tmp_path):
    interrupt(tmp_path)
    run(tmp_path, INTERRUPTED, size="full")
    assert count_runs(tmp_path) == 2
    run(tmp_path, INTERRUPTED)
    assert count_runs(tmp_path) == 2


@pytest.mark.parametrize("reason", ["asked to", "code changed", "state damaged"])
def test_a_run_starts_again(tmp_path, reason):
    source = tmp_path / "tiering" / "module.py"
    source.parent.mkdir()
    source.write_text("old")
    interrupt(tmp_path)
    if reason == "code changed":
        source.write_text("new")
    if reason == "state damaged":
        next(tmp_path.glob("*.resume")).write_text("{")
    run(tmp_path, INTERRUPTED, is_fresh=reason == "asked to")
    assert count_runs(tmp_path) == 2


def test_each_benchmark_is_in_the_module_where_its_process_looks_for_it():
    from benchmarks.__main__ import GROUPS

    for group in GROUPS:
        assert group in sys.modules[group.run.__module__].GROUPS, group.names


def test_bench_fails_for_a_regression_and_only_prints_an_aim(capsys):
    from benchmarks.__main__ import GROUPS, conclude
    from benchmarks.rows import AIMS, higher, lower

    aim = lower("backup.full_whole_process", "s", [(1.3, 1.0)], "a peer", 1.0, "")
    regression = lower("latest.backup_cpu_s", "s", [(1.3, 1.0)], "a release", 1.05, "")
    assert conclude([], [aim], "full") == 0
    assert "aims not reached yet: backup.full_whole_process" in "".join(capsys.readouterr())
    assert conclude([], [aim, regression], "full") == 3
    assert conclude([], [lower(aim.name, "s", [(3.1, 1.0)], "a peer", 1.0, "")], "full") == 3
    assert conclude([], [higher("export_rows_per_s", "rows/s", [(0.4, 1.0)], "a peer", 1.0, "")], "full") == 0
    assert conclude([], [higher("export_rows_per_s", "rows/s", [(0.3, 1.0)], "a peer", 1.0, "")], "full") == 3
    assert not AIMS - {name for group in GROUPS for name in group.names}
    assert not [name for group in GROUPS for name in group.full_only if name.startswith("latest.")]


@pytest.mark.parametrize(
    ("name", "unit", "value", "code"),
    [
        ("flow.plan", "s", 2.9, 0),
        ("flow.plan", "s", 3.1, 3),
        ("flow.idle_stack_mb", "MB", 2.9, 0),
        ("flow.idle_stack_mb", "MB", 3.1, 3),
        ("flow.resident_mb", "MB", 1.1, 3),
        ("existing.writer_wait_ms", "ms", 1.1, 3),
    ],
)
def test_bench_does_not_call_a_slow_machine_a_regression(name, unit, value, code):
    from benchmarks.__main__ import conclude
    from benchmarks.rows import at_most

    row = at_most(name, unit, value, 1.0, "", None, "")
    assert not row.ok
    assert conclude([], [row], "small") == code
