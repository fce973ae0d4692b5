"""Kill the rewrites of a cold unit.

Run it as `python -m tests.suites.faults.rewrite_kills [--kills 100] [--seed N] [--out FILE]`.

A merge, a delete, a conversion and an erasure take turns. Each is killed just before one of its changes to a store, and
then run again. The kills go through all those changes in a random order before one is repeated. After a kill each row
must be as in a plain twin before or after the operation, and after the second run as afterwards.
"""

from __future__ import annotations

import argparse
import itertools
import random
import secrets
import sys
import tempfile
from collections import Counter
from contextlib import closing
from pathlib import Path

from tests.suites.faults.rows import OUT, merge
from tests.suites.history.kill import count_changes, run_killed
from tests.suites.history.runner import say, shared_stack
from tests.suites.history.shared_world import SharedServerEnvironment
from tests.support.interrupts import run_interruptible
from tests.support.setups.cold_table import POLICY, ColdTable
from tests.support.setups.installation import NOW
from tests.support.stale_reads import query_site_as_stored

FAULTS = ("lost", "doubled", "changed", "brought_back")
OPERATIONS = ("merge", "delete", "convert", "erase")
KILLS_PER_WORLD = 25
SELECT = """SELECT concat_ws(' ', id, "at"::text), concat_ws('|', person, v, token, note) FROM t"""


class ColdEnvironment(SharedServerEnvironment):
    def install(self):
        (self.directory / "policies.yaml").write_text(POLICY)
        self.site = ColdTable(self.site.directory).fill(600)


class Campaign:
    """Keeps, across worlds, the changes of each operation before which no process has been killed yet."""

    def __init__(self, seed):
        self.dice = random.Random(seed)
        self.counts = Counter()
        self.untried = []
        self.numbers = itertools.cycle(range(1, 90))

    def kill_once(self, world):
        if not self.untried:
            self.learn_changes(world)
        operation, change = self.untried.pop()
        words, before = self.prepare(world.site, operation)
        result = run_killed(world, words, change)
        if result is None:
            self.counts.update(["kills", f"in {operation}"])
            self.compare(world, before)
            result = world.tiering(*words)
        assert result.code == 0, f"{words} after a kill before change {change}: {result.err}"
        self.compare(world)

    def learn_changes(self, world):
        for operation in OPERATIONS:
            count = count_changes(world, self.prepare(world.site, operation)[0])
            self.counts[f"changes of {operation}"] = count
            self.untried += [(operation, change) for change in range(1, count + 1)]
        self.dice.shuffle(self.untried)

    def prepare(self, site, operation):
        """Apply an operation to the twin. Return its command, and the rows that a reader sees until it has run."""
        number = next(self.numbers)
        before = read_twin(site)
        if operation == "merge":
            site.write_late(300 + number, -number)
            site.write_late(1000 + number, number)
            return ("run", "merge", "--dataset", "t", "--at", NOW), read_twin(site)
        if operation == "delete":
            condition = f"id IN ({400 + number}, {500 + number})"
            site.twin(f"DELETE FROM t WHERE {condition}")
            return ("delete", "t", "--where", condition, "--yes"), before
        if operation == "convert":
            site.both(f"UPDATE t SET v = v + {number}")
            return ("convert", "t", "--set", f"v = v + {number}"), before
        site.twin(f"DELETE FROM t WHERE person = {7_000_000 + number}")
        return ("erase", "--user", 7_000_000 + number, "--reason", "a request"), before

    def compare(self, world, before=None):
        after = read_twin(world.site)
        result = world.tiering("query", SELECT, "--json")
        assert result.code == 0 or (before and "`tiering " in result.err), result.err
        rows = query_site_as_stored(world.site, SELECT) if result.code else result.json["rows"]
        before = before or after
        found = Counter(key for key, _ in rows)
        faults = {
            "lost": after.keys() - found,
            "doubled": [key for key, count in found.items() if count > 1],
            "changed": [key for key, value in rows if key in before and value not in (before[key], after.get(key))],
            "brought_back": found.keys() - before,
        }
        for fault, keys in faults.items():
            self.counts[fault] += len(keys)
            if keys:
                say(f"{fault} after kill {self.counts['kills']}: {sorted(keys)[:5]}")


def read_twin(site):
    return dict(site.twin(f"SET TimeZone = UTC; {SELECT}"))


def carry_out(kills, seed):
    """Make the kills in worlds of one and of two databases in turn, and return the counts."""
    campaign = Campaign(seed)
    layouts = itertools.cycle(campaign.dice.sample([True, False], 2))
    with shared_stack() as stack:
        while campaign.counts["kills"] < kills:
            wanted = min(kills, campaign.counts["kills"] + KILLS_PER_WORLD)
            with (
                tempfile.TemporaryDirectory() as name,
                closing(ColdEnvironment(Path(name), stack, next(layouts))) as world,
            ):
                world.open()
                while campaign.counts["kills"] < wanted:
                    campaign.kill_once(world)
                world.site.assert_returns()
            say(f"… {wanted} kills")
    return campaign.counts


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.rewrite_kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(100_000))
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    say(f"rewrite kills: seed {arguments.seed}")
    counts = carry_out(arguments.kills, arguments.seed)
    row = {"name": "rewrite.kill", "seed": arguments.seed, **counts, "ok": not any(counts[fault] for fault in FAULTS)}
    merge(arguments.out, [row])
    say(row)
    return 0 if row["ok"] else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("rewrite kills", main))
