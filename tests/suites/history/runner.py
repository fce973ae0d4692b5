"""What campaigns of random histories share: the servers, the options, shrinking, the log and its parts."""

from __future__ import annotations

import argparse
import json
import logging
import secrets
import tempfile
import traceback
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path

from tests.suites.faults.rows import OUT
from tests.suites.history.operations import History
from tests.suites.history.shrink import shrink
from tests.suites.history.world import make_cheap
from tests.support.children import share_no_lock_with_forks
from tests.support.servers.prefect_server import OnDemandPrefectServer
from tiering.embedded import Stack
from tiering.lifecycle.checkpoints.gx import ensure_gx_imported


def say(line):
    print(line, flush=True)


@contextmanager
def shared_stack():
    share_no_lock_with_forks()
    ensure_gx_imported()  # once, instead of in every fork
    with (
        tempfile.TemporaryDirectory(prefix="tiering-history-") as directory,
        Stack(Path(directory), {"postgres", "mongo", "s3"}) as stack,
    ):
        make_cheap(stack)
        yield stack


def shared_prefect(stack):
    logging.disable(logging.INFO)  # Prefect prints a line for each task
    return closing(OnDemandPrefectServer(stack))


def make_parser(module, description, seeds):
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("--seeds", type=int, default=seeds, help="how many histories")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(100_000), help="the first; default: random")
    parser.add_argument("--log", type=Path, help="record finished seeds in this file, and skip those that it has")
    parser.add_argument("--part", type=int, nargs=2, default=(1, 1), metavar=("K", "N"), help="the K-th of N parts")
    parser.add_argument("--no-shrink", action="store_true", help="print a failing history at full length")
    parser.add_argument("--verbose", action="store_true", help="print each operation, and each refusal")
    parser.add_argument("--out", type=Path, default=OUT, help="where the row of totals goes")
    return parser


def run_seed(seed, history, run, arguments):
    """Run a history with `run(history, report)`, and print it shrunk if it fails. Return its counts and violation."""
    outcome = run(history, say if arguments.verbose else lambda line: None)
    violation = outcome.violation
    say(f"seed {seed}, {history.world}: {len(outcome.operations)} operations, {violation or 'no violation'}")
    if violation:
        if violation.__cause__:
            traceback.print_exception(violation.__cause__)
        failing = History(history.world, outcome.operations)
        if not arguments.no_shrink:
            failing = _shrink_history(failing, violation.rule, run)
        say(f"# Seed {seed}: {violation.rule}.\n{failing}")
    counts = outcome.counts + Counter(operations=len(outcome.operations))
    return {"counts": counts, "violation": violation and violation.rule}


def _shrink_history(history, rule, run):
    def failing_part(operations):
        outcome = run(History(history.world, operations), lambda line: None)
        if outcome.violation is None or outcome.violation.rule != rule:
            return None
        say(f"   still fails with {len(outcome.operations)} operations")
        return outcome.operations

    return History(history.world, shrink(history.operations, failing_part))


def run_seeds(arguments, size, run_one):
    """Call `run_one(seed)` for this part's seeds that the log lacks. Return the entries of all finished seeds.

    `size` is a mapping that describes the histories. Entries of the log that differ in it are ignored.
    """
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    entries = _read_log(arguments.log, seeds, size)
    part, parts = arguments.part
    for seed in (seed for seed in seeds if seed not in entries):
        # By the sum of its digits, so that the expensive every tenth seeds fall into different parts.
        if sum(map(int, str(seed))) % parts == part - 1:
            entries[seed] = {"seed": seed} | size | run_one(seed)
            if arguments.log:
                with arguments.log.open("a") as file:
                    file.write(json.dumps(entries[seed]) + "\n")
    return list((entries | _read_log(arguments.log, seeds, size)).values())


def _read_log(log, seeds, size):
    entries = [json.loads(line) for line in log.read_text().splitlines()] if log and log.exists() else []
    return {entry["seed"]: entry for entry in entries if entry["seed"] in seeds and size.items() <= entry.items()}


def add_up(entries):
    """Print the sums of the entries' counts. Return them, and the violation of each seed that failed."""
    counts = sum((Counter(entry["counts"]) for entry in entries), Counter())
    for name, count in sorted(counts.items()):
        say(f"{count:8,}  {name}")
    return counts, {entry["seed"]: entry["violation"] for entry in entries if entry["violation"]}
