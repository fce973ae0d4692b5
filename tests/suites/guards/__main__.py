"""Check that a test fails when a guard is disabled. The results are kept in tests/suites/guards/guards.tsv.

Run it as `python -m tests.suites.guards`, with one of these commands:

    record PYTEST_ARGUMENT...   run tests, and record the cheapest that make each guard true
    disable [STATE|TEXT]...     run them without their guard; only guards in one of the states,
                                and with one of the texts in their name

A guard is `unreached`, `reached`, `missed` or `noticed`. If it protects no data, write `excused` and the reason in
the file. `disable` exits with 1 while any chosen guard is neither noticed nor excused.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.suites.guards.find import Guard, find_guards
from tests.suites.guards.probe import HITS
from tests.suites.guards.tree import add_probes, copy_tree, run_pytest
from tests.suites.guards.trials import RESULTS, TRIALS
from tests.support.durations import DETAILS, TOTALS, file_of, read_costs

ROOT = Path(__file__).parents[3]
TABLE = ROOT / "tests" / "suites" / "guards" / "guards.tsv"
TREE = ROOT / "build" / "guards"
SETTLED_STATES = ("noticed", "excused")
STATES = {"unreached", "reached", "missed", *SETTLED_STATES}
TESTS_MAX = 3
SOURCE_CHECKS = ("tests/test_tidy.py", "tests/test_doors.py", "tests/suites/guards")
"""They read the source, which the probes have changed."""


@dataclass
class Entry:
    """A line of the table. `evidence` is the guard's tests, or the reason for an excuse."""

    name: str
    state: str = "unreached"
    evidence: list[str] = field(default_factory=list)


def read_rows(path: Path) -> list[list[str]]:
    return [line.split("\t") for line in path.read_text().splitlines()] if path.exists() else []


def read_entries(guards: Sequence[Guard]) -> list[Entry]:
    stored = {name: Entry(name, state, evidence) for state, name, *evidence in read_rows(TABLE)}
    return [stored.get(guard.name) or Entry(guard.name) for guard in guards]


def record(entries: Sequence[Entry], arguments: Sequence[str]) -> int:
    code = run_pytest(TREE, ["--record-durations", *(f"--ignore={path}" for path in SOURCE_CHECKS), *arguments])
    seconds = {test: cost.cpu for (test, _), cost in read_costs(TREE / DETAILS).items()}
    tests_by_number = defaultdict(set)
    for number, test in read_rows(TREE / HITS):
        if test in seconds:
            tests_by_number[int(number)].add(test)
    for number, tests in tests_by_number.items():
        entry = entries[number]
        if entry.state not in SETTLED_STATES:
            untried_tests = entry.evidence if entry.state == "reached" else []
            entry.evidence = [*dict.fromkeys(sorted(tests, key=seconds.get) + untried_tests)][:TESTS_MAX]
            entry.state = "reached"
    if code == 0 and "--shard" in arguments:
        shutil.copy(TREE / TOTALS, ROOT / TOTALS)
    return code


def disable(entries: Sequence[Entry], words: Sequence[str]) -> int:
    states = STATES.intersection(words) or STATES
    texts = set(words) - STATES or {""}
    chosen = {}
    for number, entry in enumerate(entries):
        if entry.state in states and any(text in entry.name for text in texts):
            chosen[number] = entry
    if not chosen:
        sys.exit(f"no guard matches {' '.join(words)!r}")
    trials = []
    files = set()
    for number, entry in chosen.items():
        if entry.state not in ("unreached", "excused"):
            trials.append((number, entry.name, entry.evidence))
            files |= {file for file in map(file_of, entry.evidence) if (TREE / file).exists()}
    (TREE / TRIALS).write_text(json.dumps(trials))
    code = run_pytest(TREE, ["-p", "tests.suites.guards.trials", "--tb=short", *sorted(files)]) if trials else 0
    for number, witness in read_rows(TREE / RESULTS):
        entry = entries[int(number)]
        entry.state = "noticed" if witness else "missed"
        if witness:
            entry.evidence = [witness]
    open_entries = [entry for entry in chosen.values() if entry.state not in SETTLED_STATES]
    for entry in open_entries:
        print(f"{entry.state}: {entry.name}")
    return 1 if open_entries else code


def main(action: str = "", *arguments: str) -> int:
    if action not in ("record", "disable"):
        print(__doc__)
        return 0 if action == "--help" else 2
    guards = find_guards(ROOT)
    entries = read_entries(guards)
    copy_tree(ROOT, TREE)
    add_probes(TREE, guards)
    code = record(entries, arguments) if action == "record" else disable(entries, arguments)
    TABLE.write_text("".join("\t".join((entry.state, entry.name, *entry.evidence)) + "\n" for entry in entries))
    counts = Counter(entry.state for entry in entries)
    print(f"{len(entries)} guards: " + ", ".join(f"{count} {state}" for state, count in sorted(counts.items())))
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
