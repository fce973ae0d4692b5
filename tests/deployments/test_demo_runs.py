"""Both demos, run as a user runs them. The demos compare their own results; these tests check what surrounds them."""

from __future__ import annotations

import base64
import json
import os
import re
import shlex
import subprocess
import sys
import urllib.request
from decimal import Decimal
from pathlib import Path

import pytest
import yaml

from deployments.demo import bars
from deployments.demo.report import DemoFailed
from deployments.runtime import bringup
from tests.support.processes import left_in
from tests.support.wait import wait_until


def tiering(directory: Path, *arguments: str) -> str:
    # Not `run_program`: the full demo may exceed its CPU limit, and the demo detects its own stalls.
    command = [str(Path(sys.executable).parent / "tiering"), *arguments]
    environment = os.environ | {"COLUMNS": "100"}  # whatever the width of the terminal that runs the tests
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def request(url: str, login: str, body: bytes | None = None) -> bytes:
    headers = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
    headers["Content-Type"] = "application/json"
    with urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=60) as response:
        return bytes(response.read())


def answers(url: str, login: str) -> bool:
    try:
        return bool(request(url, login))
    except OSError:
        return False


@pytest.mark.slow
def test_kept_demo_works_with_its_printed_instructions(tmp_path: Path) -> None:
    try:
        output = tiering(tmp_path, "demo", "--keep")
        assert output.endswith("demo: OK\n")
        assert "hot: 251 bars (2018) | warm: 503 bars (2016-2017) | cold: 4,277 bars (1999-2015)" in output
        assert "verified: latest." in output
        assert not [line for line in output.splitlines() if len(line) > 100 and "activate" not in line]
        hints = dict(re.findall(r"^   ([\w ]+): +(.+)$", output.partition("still running")[2], re.MULTILINE))
        deployed = json.loads(request(f"{hints['Prefect UI']}/api/deployments/count", hints["Login"], b"{}"))
        assert deployed == len(yaml.safe_load((bringup.PROJECT / "prefect.yaml").read_text())["deployments"])
        wait_until(lambda: answers(hints["Monitor"], hints["Login"]), "the monitor answers")
        _, place, _, _, *query = shlex.split(hints["Query"][1:-1])
        assert "5,031" in tiering(tmp_path / place, *query)
        assert hints["Stop"] == "tiering demo --stop"
    finally:
        tiering(tmp_path, "demo", "--stop")
    assert left_in(tmp_path) == []


@pytest.mark.slow
def test_the_full_demo_passes_and_leaves_nothing(tmp_path: Path) -> None:
    output = tiering(tmp_path, "demo", "--full")
    print(output)
    assert output.endswith("demo: OK\n")
    for result in (
        "; 0 lost",
        "certificate",
        "verified: latest, random, oldest.",
        "no call failed",
        "takes writes after",
    ):
        assert result in " ".join(output.split())
    assert not [line for line in output.splitlines() if len(line) > 100]
    assert not (tmp_path / "build" / "demo").exists()
    assert left_in(tmp_path) == []


def test_a_missing_doubled_or_changed_bar_fails_the_comparison() -> None:
    source = bars.read(bars.SP500)
    first, *others = source
    bars.require_equal(reversed(source), source, "the result")
    for wrong in ([], [first, first], [others[0]], [first._replace(close=first.close + Decimal("1e-8"))]):
        with pytest.raises(DemoFailed, match="the result has"):
            bars.require_equal([*wrong, *others], source, "the result")
