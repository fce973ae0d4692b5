"""Try the product on every server that is here; writes build/matrix.json.

Run it as `python -m tests.suites.matrix [--only NAME …]`.

A cell is right, or refused with the product's own reason, or wrong; the exit code is 1 where one is wrong, or where
docs/reference/servers.md differs. Each column runs in its own process, which is stopped if it makes no progress.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
from multiprocessing.context import ForkProcess
from pathlib import Path

from tests.suites.matrix.servers import SERVERS, Server, places_of
from tests.support.interrupts import run_interruptible
from tests.support.wait import IDLE_SECONDS_MAX
from tiering import errors
from tiering.backup.stores.postgres.programs import major_version
from tiering.embedded.progress import POLL_SECONDS, WaitProgress

ROOT = Path(__file__).parents[3]
OUT = ROOT / "build" / "matrix.json"
MANUAL = ROOT / "docs/reference/servers.md"
ROWS = ("moves", "documents", "backups", "increments", "access")
FORK = multiprocessing.get_context("fork")
"""Importing everything takes as long as many a cell: it is done once."""

RIGHT = "right"
REFUSED = "refused"
WRONG = "wrong"
AWAY = "not here"
LABELS = {"increments": "incremental backups", RIGHT: "passes", WRONG: "fails"}
"""How rows and verdicts of build/matrix.json are shown in the table, where that differs."""

Cells = dict[str, dict[str, str]]
"""Of a column: row → its verdict, and the reason."""


def main() -> int:
    names = [server.name for server in SERVERS]
    parser = argparse.ArgumentParser(prog="python -m tests.suites.matrix", description=__doc__)
    parser.add_argument("--only", nargs="+", default=names, choices=names, metavar="SERVER", help=", ".join(names))
    arguments = parser.parse_args()
    found = {server.name: column(server) for server in SERVERS if server.name in arguments.only}
    OUT.parent.mkdir(exist_ok=True)
    OUT.write_text(json.dumps(found, indent=1, ensure_ascii=False) + "\n")
    return report(found)


def column(server: Server) -> Cells:
    """Try everything on one server, in a process of its own."""
    programs = server.find()
    if programs is None:
        return {row: {"verdict": AWAY, "reason": f"install {server.package}"} for row in server.checks}
    with tempfile.TemporaryDirectory(prefix="tiering-cells-") as temporary:
        told = Path(temporary, "cells.json")
        child = FORK.Process(target=try_column, args=(server, programs, told))
        child.start()
        trouble = wait_for(child)
        cells: Cells = json.loads(told.read_text()) if told.exists() else {}
    return {row: cells.get(row, {"verdict": WRONG, "reason": trouble}) for row in server.checks}


def wait_for(child: ForkProcess) -> str:
    """Wait as long as something moves; else ask the process to stop its servers and end. Return why it has no more."""
    trouble = ""
    for end in (child.terminate, child.kill):
        progress = WaitProgress(lambda: [child.pid or 0], idle_seconds_max=IDLE_SECONDS_MAX)
        while child.is_alive():
            child.join(POLL_SECONDS)
            if cause := progress.stall_reason():
                trouble = trouble or f"no end, and {cause}"
                end()
                break
    child.join()
    return trouble or f"it ended with code {child.exitcode}"


def try_column(server: Server, programs: Path, told: Path) -> None:
    """Try everything on one server; what came of it is in the file after each cell."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if programs.is_dir():
        # Whoever restores a server of another version puts its programs first on PATH, as the manual says.
        os.environ["PATH"] = os.pathsep.join([str(programs), *os.get_exec_path()])
        major_version.cache_clear()
    cells: Cells = {}
    with tempfile.TemporaryDirectory(prefix="tiering-matrix-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)  # under root, PostgreSQL runs as nobody
        with places_of(server, programs, directory) as place:
            for row, check in server.checks.items():
                cells[row] = {"verdict": RIGHT, "reason": ""}
                try:
                    check(place(row))
                except errors.PermanentError as exc:
                    cells[row] = {"verdict": REFUSED if exc.hint else WRONG, "reason": str(exc)}
                except Exception:  # noqa: BLE001 - whatever it is, it is the cell's
                    cells[row] = {"verdict": WRONG, "reason": traceback.format_exc()}
                say(f"{server.name}, {row}: {cells[row]['verdict']}")
                told.write_text(json.dumps(cells))


def report(found: dict[str, Cells]) -> int:
    """Print the table, the reasons, and what the manual says otherwise; return the exit code."""
    lines = table(found)
    say("\n".join(["", *lines, ""]))
    for name, cells in found.items():
        for row, cell in cells.items():
            if cell["reason"]:
                say(f"{name}, {row}: {cell['verdict']}: {cell['reason']}")
    wrong = sum(cell["verdict"] == WRONG for cells in found.values() for cell in cells.values())
    told = {line.split("|")[1]: line for line in MANUAL.read_text().splitlines() if line.startswith("| ")}
    changed = [line for line in lines[2:] if AWAY not in line and line != told.get(line.split("|")[1], line)]
    for line in changed:
        say(f"docs/reference/servers.md differs: {told[line.split('|')[1]]}")
    say(f"matrix: {len(found)} servers, {wrong} cells wrong; {OUT}")
    return 1 if wrong or changed else 0


def table(found: dict[str, Cells]) -> list[str]:
    """Make the lines of a table as the manual has it."""
    lines = ["| | " + " | ".join(LABELS.get(row, row) for row in ROWS) + " |", "|---" * (len(ROWS) + 1) + "|"]
    for name, cells in found.items():
        verdicts = [cells[row]["verdict"] if row in cells else "" for row in ROWS]
        lines.append(f"| {name} | " + " | ".join(LABELS.get(verdict, verdict) for verdict in verdicts) + " |")
    return lines


def say(text: str) -> None:
    print(text, flush=True)


if __name__ == "__main__":
    sys.exit(run_interruptible("matrix", main))
