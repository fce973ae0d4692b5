"""`python -m tests.suites.twin [--seeds 50] [--seed FIRST] [--form FORM]`: compare every read with a plain twin.

It prints the comparisons per reader and coldest tier, and the errors by design per case. A history with a difference is
shrunk, and printed as an entry for kept.py. With --log, the campaign can be resumed, and divided among processes that
are given the same file and different values of --part.
"""

from __future__ import annotations

import sys
from collections import Counter
from functools import partial

from tests.suites.faults.rows import merge
from tests.suites.history.runner import add_up, make_parser, run_seed, run_seeds, say, shared_prefect, shared_stack
from tests.suites.twin.draw import FORMS, draw_history
from tests.suites.twin.run import run_history
from tests.suites.twin.world import Servers
from tests.support.interrupts import run_interruptible
from tests.support.setups.access_client import one_redis

READS = dict.fromkeys(FORMS, 490) | {"documents": 430} | dict.fromkeys(("views", "keys", "updates", *FORMS[-2:]), 250)
"""Enough for 400 comparisons. The other reads end in an error by design, or have nothing to compare."""


def count_by_name(counts, kind):
    """Add up the counts of one kind, over all tiers."""
    found = Counter()
    for name, count in sorted(counts.items()):
        if name.startswith(f"{kind}: "):
            found[name.removeprefix(f"{kind}: ").partition(",")[0]] += count
    return found


def run_one(form, servers, arguments, seed):
    history = draw_history(form, seed, arguments.reads or READS[form])
    entry = run_seed(seed, history, lambda history, report: run_history(history, servers, report), arguments)
    for kind in ("compared", "by design", *["conflicts"] * (form == "documents")):
        found = count_by_name(entry["counts"], kind)
        say(f"   {found.total()} {kind}: {', '.join(f'{count} {name}' for name, count in found.items())}")
    return entry


def run_form(form, servers, arguments):
    """Run the histories of one form, print the totals, and return them as a row of build/faults.json."""
    entries = run_seeds(arguments, {"form": form, "reads": arguments.reads}, partial(run_one, form, servers, arguments))
    counts, failed = add_up(entries)
    row = {"name": f"twin.{form}", "seed": arguments.seed, "seeds": len(entries)}
    row |= {"comparisons": count_by_name(counts, "compared").total()}
    row |= {"errors_by_design": count_by_name(counts, "by design").total()}
    return row | {"differences": failed, "ok": not failed}


def main():
    parser = make_parser("tests.suites.twin", __doc__, seeds=50)
    parser.add_argument("--form", choices=FORMS, help="default: all but azure, which needs build/engines on PATH")
    parser.add_argument("--reads", type=int, help="in each history; default: enough for 400 comparisons")
    arguments = parser.parse_args()
    with shared_stack() as stack, one_redis() as redis, shared_prefect(stack) as prefect:
        servers = Servers(stack, redis, prefect)
        rows = [run_form(form, servers, arguments) for form in ([arguments.form] if arguments.form else FORMS[:-1])]
    merge(arguments.out, rows)
    for row in rows:
        say(row)
    return 0 if all(row["ok"] for row in rows) else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("twin", main))
