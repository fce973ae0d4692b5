"""Kill the movers of a table that has foreign keys, a trigger, row-level security and a subscriber. No row of any of
them may be lost, duplicated or changed.

Run it as `python -m tests.suites.faults.follower_kills [--kills 200] [--seed N] [--out FILE]`.
"""

from __future__ import annotations

import argparse
import secrets
import sys
import tempfile
from pathlib import Path

from tests.suites.faults.campaign import Campaign
from tests.suites.faults.grounds import warm_up
from tests.suites.faults.rows import OUT, merge
from tests.suites.faults.tables.followers import GROUND
from tests.support.interrupts import run_interruptible
from tiering.embedded import Stack

ROUND_KILLS = 40


def main() -> int:
    """Run it; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites.faults.follower_kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--round-kills", type=int, default=ROUND_KILLS, help="kills on one fresh ground")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--out", type=Path, default=OUT)
    parser.add_argument("--verbose", action="store_true", help="tell of every mover")
    arguments = parser.parse_args()
    seed = secrets.randbelow(100_000) if arguments.seed is None else arguments.seed
    say(f"follower kills: seed {seed}")
    with tempfile.TemporaryDirectory(prefix="tiering-followers-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)  # under root, PostgreSQL runs as nobody
        with Stack(directory / "stack", services={"postgres", "s3", "mongo"}) as stack:
            with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
                cursor.execute("ALTER SYSTEM SET wal_level = logical")
            stack.restart("postgres")
            warm_up(stack, directory, seed)
            campaign = Campaign(stack, directory, seed, [GROUND], covers=False, outages_every=sys.maxsize)
            campaign.say = say
            campaign.tell = say if arguments.verbose else None
            campaign.outages_max = 0
            campaign.run(arguments.kills, round_kills=arguments.round_kills)
    total = campaign.total()
    row = {key: getattr(total, key) for key in ("kills", "lost", "doubled", "changed")}
    merge(arguments.out, [{"name": "lifecycle.followers", "seed": seed, **row, "ok": not campaign.problems}])
    for problem in campaign.problems:
        say(f"PROBLEM {problem}")
    say(f"follower kills: {row}, {total.broken} broken; seed {seed}")
    return 1 if campaign.problems else 0


def say(text: str) -> None:
    """Print at once: a campaign takes its time."""
    print(text, flush=True)


if __name__ == "__main__":
    sys.exit(run_interruptible("follower kills", main))
