"""Run random histories against the model.

Run it as `python -m tests.suites.history [--seeds 30] [--operations 3000] [--seed FIRST]`.

Every tenth history has real regions. A history that fails is shrunk, and printed as an entry for kept.py. With --log,
the campaign can be resumed, and divided among processes that are given the same file and different values of --part.
"""

from __future__ import annotations

import sys

from tests.suites.faults.rows import merge
from tests.suites.history.draw import draw_history
from tests.suites.history.runner import add_up, make_parser, run_seed, run_seeds, say, shared_prefect, shared_stack
from tests.suites.history.simulator import run_history
from tests.support.interrupts import run_interruptible


def summarise(entries, first_seed):
    """Print the totals, and return them as a row of build/faults.json."""
    counts, failed = add_up(entries)
    row = {"name": "history", "seed": first_seed, "seeds": len(entries), "operations": counts["operations"]}
    row |= {"restores": counts["restore"], "real_restores": counts["real restore"]}
    row |= {"failovers": counts["failover"] + counts["real switchover"]}
    row |= {"real_failovers": counts["real failover"] + counts["real switchover"]}
    row |= {"kills": sum(count for name, count in counts.items() if name.startswith("killed"))}
    row |= {"staging_commands": counts["staging: refused"] + counts["staging: done"]}
    row |= {"policy_edits": counts["editpolicy"], "damaged": counts["damage"], "new_clusters": counts["newcluster"]}
    row |= {"killed_writers": counts["killwriter"], "rows_held_back": counts["rows held back"]}
    row |= {"view_comparisons": counts["views checked"]}
    row |= {"flow_runs": sum(count for name, count in counts.items() if name.startswith("flows: "))}
    row |= {"drills": counts["drill"]}
    return row | {"failed": failed, "ok": not failed}


def main():
    parser = make_parser("tests.suites.history", __doc__, seeds=30)
    parser.add_argument("--operations", type=int, default=3000, help="in all histories together")
    arguments = parser.parse_args()
    length = arguments.operations // arguments.seeds
    with shared_stack() as stack, shared_prefect(stack) as prefect:

        def run(history, report):
            return run_history(history, stack, prefect, report)

        entries = run_seeds(
            arguments, {"length": length}, lambda seed: run_seed(seed, draw_history(seed, length), run, arguments)
        )
    row = summarise(entries, arguments.seed)
    merge(arguments.out, [row])
    say(row)
    return 0 if row["ok"] else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("history", main))
