"""`python -m tests.suites.faults.export_kills [--kills 200] [--seed N] [--out FILE]`: kill exports in place.

An ordinary table goes to the lake and back. Each move gets SIGKILL just before a random one of its commits or uploads,
until it completes. Between the attempts, the application sometimes changes an old row. After each kill, `tiering query`
must give the twin's rows. Every other time, the lake is destroyed before the rows return.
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
from datetime import timedelta
from pathlib import Path

from tests.suites.faults.row_kills import FAULTS, WRITES, Campaign
from tests.suites.faults.rows import OUT, merge
from tests.suites.history.kill import run_killed
from tests.suites.history.runner import say, shared_stack
from tests.suites.history.shared_world import SharedServerEnvironment
from tests.support.interrupts import run_interruptible
from tests.support.setups.in_place import count_exports, list_cancellations
from tests.support.setups.installation import NOW
from tests.support.setups.shop import EVENTS, TABLES, OrdersInstallation

POLICY = """
shop: {warm_to_cold: 3mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  events: {class: shop, table: Shop.events, time_column: at, key: [id], unit: 7d, route: prefer_in_place}
"""
CHANGES_MAX = 14
"""A kill comes at most this many changes into a run. A resumed run repeats about half as many."""

OPEN_STATES = """SELECT DISTINCT state FROM tiering.move
                 WHERE state IN ('SEALED', 'COPIED', 'VERIFIED') AND details ->> 'rows_stamp' <> ''"""


class EventsEnvironment(SharedServerEnvironment):
    policy = POLICY

    def install(self):
        self.site = OrdersInstallation(self.site.directory)
        self.site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        self.site.both(TABLES)
        self.site.ok("install")


class ExportCampaign(Campaign):
    """Only a kill that interrupts an export in place counts."""

    def round_trip(self, name):
        for attempt in itertools.count():
            # Spoiled exports are forgotten after an hour, so the units keep taking this route.
            self.counts["runs"] += 1
            words = ("run", "to-cold", "--at", NOW + timedelta(hours=self.counts["runs"]))
            if self.counts["kills"] >= self.wanted:
                ran = self.world.tiering(*words)
            else:
                ran = run_killed(self.world, words, self.dice.randint(1, CHANGES_MAX + attempt))
            if ran is not None:
                assert ran.code == 0, ran.err
                break
            self.count_kill()
            self.compare(EVENTS)
            if self.dice.random() < 0.2:
                self.write_old_row()
        self.compare(EVENTS)
        if self.dice.random() < 0.5:
            self.lose_lake()
        self.shop.ok("untier", name)
        self.shop.assert_all_in_place(name)
        self.shop.ok("untier", name, "--resume-tiering")

    def count_kill(self):
        states = [state for (state,) in self.shop.sql(OPEN_STATES)]
        self.counts.update(["kills", *(f"in {state}" for state in states)] if states else ["other kills"])
        if states and not self.counts["kills"] % 10:
            say(f"… {self.counts['kills']} kills")

    def write_old_row(self):
        statement = self.dice.choice([statement for table, statement in WRITES if table in EVENTS])
        if rows := self.shop.own("SELECT id FROM events WHERE id > 0 ORDER BY id"):
            self.counts["writes"] += 1
            at = f"'2025-01-{self.dice.randint(2, 14)} 12:00Z'"
            self.shop.both(statement % {"id": self.dice.choice(rows)[0], "new": 10_000 + self.counts["runs"], "at": at})

    def lose_lake(self):
        for key in self.shop.lake_keys():
            self.shop.destroy_object(key)
        self.shop.ok("reconcile", "--at", NOW)
        self.counts["lost lakes"] += 1
        self.compare(EVENTS)


def carry_out(kills, seed):
    """Make the kills, and return the counts."""
    counts = Counter()
    dice = random.Random(seed)
    with (
        shared_stack() as stack,
        tempfile.TemporaryDirectory() as name,
        closing(EventsEnvironment(Path(name), stack, is_one_database=True)) as world,
    ):
        world.open()
        campaign = ExportCampaign(world, dice, counts, kills)
        while counts["kills"] < kills:
            campaign.round_trip("events")
        counts["exports"] = count_exports(world.site)
        counts["spoiled exports"] = len(list_cancellations(world.site))
    return counts


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.export_kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(100_000))
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    say(f"export kills: seed {arguments.seed}")
    counts = carry_out(arguments.kills, arguments.seed)
    is_ok = counts["exports"] > 0 and not any(counts[fault] for fault in FAULTS)
    row = {"name": "export.kill", "seed": arguments.seed, **counts, "ok": is_ok}
    merge(arguments.out, [row])
    say(row)
    return 0 if is_ok else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("export kills", main))
