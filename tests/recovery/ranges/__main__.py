"""Check every history of one time range up to a length. With --write, also save the shortest one for each branch."""

import argparse
import sys

from tests.recovery.ranges.explore import SHORTEST_FILE, explore
from tests.recovery.ranges.world import LAYOUTS

parser = argparse.ArgumentParser(prog="python -m tests.recovery.ranges", description=__doc__)
parser.add_argument("--length", type=int, default=5)
parser.add_argument("--write", action="store_true")
arguments = parser.parse_args()

failed_count = 0
lines = []
for layout in LAYOUTS:
    result = explore(layout, arguments.length)
    print(
        f"{layout}: {dict(result.counts)}, {len(result.wrong)} silently wrong, {len(result.needless)} needless reports"
    )
    failures = result.wrong + result.needless + result.false_alarms
    examples = {(case.outcome.branches, case.restored): case for case in reversed(failures)}
    for case in examples.values():
        print(f"  {case} -> {case.outcome.rows} by {sorted(case.outcome.branches)}", flush=True)
    failed_count += len(failures)
    lines += dict.fromkeys(f"{case}\n" for case in result.shortest.values())
if arguments.write:
    SHORTEST_FILE.write_text("".join(lines))
sys.exit(1 if failed_count else 0)
