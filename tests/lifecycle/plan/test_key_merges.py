"""The merges of the index of moved keys keep few runs, and rewrite few keys."""

from math import log
from random import Random

from tests.support.seeds import choose_seed
from tiering.model.moved_keys import KeyRun, plan_merges


def add_runs(new_runs):
    """Add the runs one by one. Return the most runs that there were after a merge, and the count of rewritten keys."""
    runs = []
    most = written = 0
    for run in new_runs:
        runs.append(run)
        for group in plan_merges(runs):
            count = sum(member.key_count for member in group)
            merged = KeyRun(group[0].id, min(r.low for r in group), max(r.high for r in group), count)
            runs = [*(other for other in runs if other not in group), merged]
            written += count
        most = max(most, len(runs))
    return most, written


def test_random_keys_stay_in_few_runs():
    random = Random(choose_seed())
    runs = [KeyRun(n, -(2**62) - n, 2**62 + n, random.randint(500, 1500)) for n in range(3650)]
    most, written = add_runs(runs)
    assert most <= 2 + log(len(runs), 8)
    assert written <= 30 * sum(run.key_count for run in runs)


def test_serial_keys_are_never_rewritten():
    assert add_runs(KeyRun(n, 1000 * n, 1000 * n + 1010, 1000) for n in range(200))[1] == 0
