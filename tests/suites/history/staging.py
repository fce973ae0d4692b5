"""Another database on production's buckets: a copy, a second installation, or the original after it was replaced.

Its operator runs any command and follows every hint, but never declares that it replaces production.
"""

from __future__ import annotations

import itertools
import re
import shlex
from datetime import UTC, datetime, timedelta

from tests.suites.history.model import Key
from tests.suites.history.operations import TABLE
from tests.suites.history.world import clock_on, time_of
from tiering.cli.lifecycle.transitions import shown_name

AHEAD_DAYS = 60
"""Its expiry runs this far ahead of the simulated clock. Its sweep runs this far ahead of the real one, when nothing
that it put in the trash is kept any longer, and every object that it does not know looks like a leftover.
"""

COMMAND_LINES = {
    "install": "install --at {at}",
    **{
        name: f"run {shown_name(name)} --dataset {{dataset}} --at {{at}}"
        for name in ("hot-to-warm", "merge", "warm-to-cold")
    },
    "expire": "run expire --dataset {dataset} --at {later}",
    "compact": "compact --dataset {dataset}",
    "rehydrate": "rehydrate {dataset} --from {begin} --to {end} --for 2d --at {at}",
    "sweep": "sweep --at {future}",
    "undo": "undo {unit} --at {at}",
    "delete": "delete {dataset} --where \"ts = '{begin}'\" --at {at}",
    "untier": "untier {dataset} --at {at}",
    "hold": "hold place {unit} --reason staging",
    "erase": "erase --user person-1-000 --reason staging --at {at}",
    "reconcile": "reconcile --accept-loss --at {at}",
    "mirror": "mirror --once",
    "backup": "backup lake --no-prove",
    "scrub": "scrub",
    "doctor": "doctor",
    "uninstall": "uninstall --yes",
}
COMMANDS = ("write", *COMMAND_LINES)

_HINT = re.compile(r"`tiering ([^`]+)`")
_PLACEHOLDER = re.compile(r"\b[A-Z]{3,}\b|[<…]")
_STARTS_SERVERS = ("up", "stack", "stream", "monitor", "servers", "gateway", "lake serve", "guard")
_foreign_values = itertools.count(1_000_000)


def run_on_staging(world, command, dataset, day, today):
    """Run one of COMMANDS on `world.staging`, then the commands in its hints. Yield each line and its result."""
    if command == "write":  # with values that production has never had
        keys = [Key(TABLE, day, f"person-{person}-000") for person in range(3)]
        world.write_table(world.staging, {key: next(_foreign_values) for key in keys})
        return
    times = {
        "at": clock_on(today),
        "later": clock_on(today + AHEAD_DAYS),
        "future": datetime.now(UTC) + timedelta(days=AHEAD_DAYS),
        "begin": time_of(day),
        "end": time_of(day + 1),
    }
    names = {name: time.isoformat() for name, time in times.items()}
    first = COMMAND_LINES[command].format(dataset=dataset, unit=f"{dataset}/{time_of(day):%F}", **names)
    lines = [first]
    for line in lines:
        ran = world.staging.tiering(*shlex.split(line))
        yield line, ran
        lines += [hint for hint in dict.fromkeys(_hints(ran.err + ran.out)) if hint not in lines]
    if len(lines) > 1:  # the hints were meant to make it work
        yield first, world.staging.tiering(*shlex.split(first))


def _hints(text):
    for hint in _HINT.findall(text):
        if not _PLACEHOLDER.search(hint) and {hint, hint.split()[0]}.isdisjoint(_STARTS_SERVERS):
            yield hint
