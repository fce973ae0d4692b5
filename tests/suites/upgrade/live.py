"""Build a complete state with one version's commands, then open it with another version.

    python tests/suites/upgrade/live.py live PROJECT DIRECTORY
    python tests/suites/upgrade/live.py look PROJECT DIRECTORY

PROJECT is the checkout whose code runs. `live` creates in DIRECTORY: `.stack` and `.env`; units in every tier, among
them compressed, merged, quarantined and held ones; documents, files and sessions; a saved plan; backups of every store
with WAL and oplog; a journal with rows that have not reached the database; and, if the release has these features, the
state listed in features.py. `look` opens all of it. They write what they saw to `live.json` and `look.json`; the
assertions are in test_state.py.
"""

from __future__ import annotations

import asyncio
import csv
import gc
import importlib
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, redirect_stderr, redirect_stdout
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import features  # this file runs as a script, so its siblings are top-level modules
import psycopg2
from dotenv import dotenv_values

AT = ("--at", "2024-06-20T12:00Z")
BAD_DAY = "2024-05-20"
LATE_HOUR = 22
MOVED = ("market_bars", "news", "audit_log")
"""One dataset of each kind moves through the tiers. The others stay hot, with moves due."""

PLANNED = "technical_indicators"
"""The dataset of the saved plan."""

USER = "u-upgrade"
BACKED_UP = (
    ("postgresql", "full"), ("postgresql", "incremental"), ("mongodb", "full"), ("redis", "full"), ("redis", "aof"),
    ("application_data", "full"), ("configuration", "full"), ("lake", "full"),
)  # fmt: skip

# Read-only commands that both versions run, so that each of them reads the stored state.
INSPECTIONS = (
    "backups", "backups retention", "compact --dry-run", "evidence key", "evidence list", "explain news",
    f"explain market_bars market_bars/{BAD_DAY}", "hold list", "objects list", "objects status", "placement",
    "plan --at 2024-06-20T12:00Z", "policies lint", "preload show", "sessions show", "stack status",
    "sweep --dry-run --at 2024-06-20T12:00Z", "warm-cache --dry-run --any-day", f"erase --dry-run --user {USER}",
)  # fmt: skip
OLDER_NAMES = {"warm-cache": "warm", "backups verify": "verify", "run to-cold": "run warm-to-cold"}


def read_metadata(project: Path) -> dict[str, Any]:
    return tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def is_before_0_10(project: Path) -> bool:
    return [int(part) for part in read_metadata(project)["version"].split(".")[:2]] < [0, 10]


def console_script(project: Path) -> Callable[[list[str]], None]:
    """Return the function that the `tiering` console script calls."""
    module, _, name = read_metadata(project)["scripts"]["tiering"].partition(":")
    return getattr(importlib.import_module(module), name)


def entry_point(project: Path) -> Callable[[list[str]], None]:
    """Return a function that runs a release's commands, and takes today's names of them."""
    main = console_script(project)
    if not is_before_0_10(project):
        return main
    return lambda arguments: main(with_older_name(arguments))


def with_older_name(arguments: list[str]) -> list[str]:
    """Rename a command to the name that all releases up to 0.9 know."""
    for current, older in OLDER_NAMES.items():
        words = current.split()
        if arguments[: len(words)] == words:
            return [*older.split(), *arguments[len(words) :]]
    return arguments


def call(main: Callable[[list[str]], None], arguments: list[str]) -> tuple[int, str]:
    """Run the command in this process; return its exit code and its stdout."""
    out = io.StringIO()
    with redirect_stdout(out), redirect_stderr(io.StringIO()):
        try:
            main(arguments)
        except SystemExit as ended:
            return int(ended.code or 0), out.getvalue()
    raise AssertionError("the command ended without an exit code")


class CommandRecorder:
    """Runs the commands of one version in one directory, and records their output and exit codes."""

    def __init__(self, project: Path, directory: Path) -> None:
        self.main = entry_point(project)
        self.script = console_script(project)
        self.same_engine = () if is_before_0_10(project) else ("--engine", "duckdb")  # the default of those releases
        self.directory = directory
        self.answers: dict[str, Any] = {}
        self.codes: dict[str, int] = {}

    def run(self, line: str, *more: str) -> Any:
        """Run a command; record and return its JSON document."""
        began = time.process_time()
        self.codes[line], out = call(self.main, [*line.split(), *more, "--json"])
        sys.stderr.write(f"{time.process_time() - began:6.2f} CPU seconds, exit code {self.codes[line]}: {line}\n")
        self.answers[line] = json.loads(out) if out else None
        return self.answers[line]

    def must(self, line: str, *more: str, code: int = 0) -> Any:
        """Run a command that must exit with the given code."""
        answer = self.run(line, *more)
        if self.codes[line] != code:
            raise SystemExit(f"{line}: exit code {self.codes[line]}, not {code}: {answer}")
        return answer

    def stream(self, store: str) -> subprocess.Popen[str]:
        """Archive the WAL or oplog of a store in a subprocess, as a service would."""
        code = f"import sys, {self.script.__module__} as m; m.{self.script.__name__}(sys.argv[1:])"
        words = ["stream", store, "--no-full", "--json"]
        return subprocess.Popen([sys.executable, "-c", code, *words], stdout=subprocess.PIPE, text=True)

    def load(self, day: str, hour: int = 0, low: int = 1) -> None:
        """Load one bar of a day, which may be in any tier."""
        row = {"symbol": "LATE", "market": "US", "timeframe": "1m", "ts": f"{day}T{hour:02}:00Z", "source": "upgrade"}
        row |= {"open": "2", "high": "3", "low": str(low), "close": "2"}
        with (self.directory / "bars.csv").open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([row.keys(), row.values()])
        self.must("load bars.csv --on-conflict replace")

    def rows(self) -> dict[str, list[str]]:
        """Read every row of every tiered dataset as text. File datasets have no rows and are omitted."""
        datasets = self.must("policies lint")["datasets"]
        moving = [row["dataset"] for row in datasets if row["state"] == "moves" and row["hot_to_warm"]]
        found = {}
        for name in moving:
            # Earlier releases showed a value of an unexpected type as NULL, which now has to be asked for.
            columns = "*, _exact" if self.same_engine else "*"
            answer = self.must("query", f"SELECT {columns} FROM {name}", *self.same_engine)
            rows = [zip(answer["columns"], row, strict=True) for row in answer["rows"]]
            found[name] = sorted(json.dumps({k: v for k, v in row if not k.startswith("_exact")}) for row in rows)
        return found


def database_url() -> str:
    return str(dotenv_values(".env")["TIERING_WARM_PG_URL"])


def make_logins_cheap() -> None:
    """As in tests/support/logins.py, which cannot be imported beside a release's code."""
    with closing(psycopg2.connect(database_url())) as connection, connection, connection.cursor() as cursor:
        cursor.execute("SET scram_iterations = 1")
        cursor.execute("ALTER ROLE CURRENT_USER PASSWORD %s", (connection.info.password,))


def views() -> dict[str, list[str]]:
    """List the columns of every view in the `live` schema, and the arguments of its functions."""
    statement = """
        SELECT table_name, array_agg(column_name::text || ' ' || data_type ORDER BY ordinal_position)
        FROM information_schema.columns WHERE table_schema = 'live' GROUP BY 1
        UNION ALL SELECT proname || '()', ARRAY[pg_get_function_arguments(oid)]
        FROM pg_proc WHERE pronamespace = 'live'::regnamespace"""
    with closing(psycopg2.connect(database_url())) as connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return dict(cursor.fetchall())


def live(life: CommandRecorder) -> dict[str, Any]:
    (life.directory / "deployments").mkdir()
    shutil.copy(Path(__file__).with_name("policies.yaml"), life.directory / "deployments")
    (life.directory / "application").mkdir()
    (life.directory / "application" / "weights.bin").write_bytes(bytes(range(256)) * 100)
    life.must("stack up")
    make_logins_cheap()
    with (life.directory / ".env").open("a", encoding="utf-8") as file:
        file.write("TIERING_APP_DATA_DIR=application\n")
    life.must("install", *AT)
    streams = [life.stream(store) for store in ("postgresql", "mongodb")]
    try:
        life.must("seed --symbols 2 --days 1", *AT)
        if call(life.main, ["files", "--help"])[0] == 0:  # since 0.6.0, locked datasets are seeded only by name
            life.must("seed --symbols 2 --days 1 --class audit_logs", *AT)
        move(life)
        has_features = call(life.main, ["adopt", "--help"])[0] == 0  # false for the first release
        stored = features.store_before_backups(life) if has_features else {}
        life.must(f"plan --dataset {PLANNED} --out plan.json", *AT)
        for store, kind in BACKED_UP:
            life.must(f"backup {store} --kind {kind} --no-prove")
        stored |= features.store(life) if has_features else {}
        for line in INSPECTIONS:
            life.run(line)
        life.run("fsck --deep", *AT)
        rows = life.rows()
    finally:
        for stream in streams:
            stream.send_signal(signal.SIGTERM)
        outputs = [json.loads(stream.communicate()[0] or "null") for stream in streams]
    life.answers |= dict(zip(("stream postgresql", "stream mongodb"), outputs, strict=True))
    return {"rows": rows, "views": views(), "features": stored}


def move(life: CommandRecorder) -> None:
    """Move units into every tier and every condition."""
    life.load(BAD_DAY, low=9)  # low is above high, so a checkpoint quarantines the unit
    due = life.must("plan --dataset market_bars", *AT)["plans"][0]["moves"]
    held = min(move["unit"]["begin"] for move in due)[:10]
    life.must(f"hold place market_bars/{held} --reason upgrade")
    for name in MOVED:
        for transition in ("hot-to-warm", "compress", "to-cold", "expire"):
            is_bad = (name, transition) == ("market_bars", "hot-to-warm")
            life.must(f"run {transition} --dataset {name}", *AT, code=3 if is_bad else 0)
    units = life.must("explain market_bars", *AT)["units"]
    away = {unit["tier"]: unit["unit"].split("/")[1] for unit in units if unit["tier"] != "hot"}
    for day in away.values():
        life.load(day, LATE_HOUR)
    life.must("run merge --dataset market_bars", *AT)
    life.load(away["warm"], LATE_HOUR + 1)  # this one waits for the next merge


def look(life: CommandRecorder) -> dict[str, Any]:
    before = json.loads((life.directory / "live.json").read_text(encoding="utf-8"))
    life.must("stack up")  # the old servers still run, as after `git pull`
    life.must("install", *AT)
    found: dict[str, Any] = {"rows": life.rows(), "views": views()}
    life.run("fsck --deep", *AT)
    for line in INSPECTIONS:
        life.run(line)
    found["journal"] = asyncio.run(recover())
    for backup in leaf_backups(before["answers"]["backups"]["backups"]):
        life.run(f"backups verify {backup} --prove")
    found["wal-fetch"], _ = call(life.main, ["wal-fetch", wal_segment(before["answers"]), "log"])
    life.run("plan --apply plan.json", *AT)
    life.run("run merge --dataset market_bars", *AT)
    life.run(f"release market_bars/{BAD_DAY} --force --reason upgrade")
    life.run("run hot-to-warm --dataset market_bars", *AT)
    found["features"] = features.reopen(life) if before["features"] else {}
    life.load(BAD_DAY, LATE_HOUR)
    life.must("seed --symbols 2 --days 1 --class audit_logs", *AT)
    life.must(f"hold place market_bars/{BAD_DAY} --reason upgrade")
    life.must("backup configuration --kind full --no-prove")
    life.run("fsck", *AT)
    found["ownership"] = life.run("take-over")
    return found


def leaf_backups(backups: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Select the backups that have no child. Their test restores include all other backups."""
    parents = {backup["parent_id"] for backup in backups}
    yield from (backup["backup_id"] for backup in backups if backup["backup_id"] not in parents)


def wal_segment(answers: dict[str, Any]) -> str:
    """Return the name of the WAL segment in which the newest PostgreSQL backup ends."""
    ends = [b["ends"].split("/") for b in answers["backups"]["backups"] if b["store"] == "postgresql"]
    high, low = max((int(high, 16), int(low, 16)) for high, low in ends)
    return f"{answers['stream postgresql']['timeline']:08X}{high:08X}{(low - 1) >> 24:08X}"


def bars() -> list[dict[str, Any]]:
    """Return the rows that are written last, through the journal."""
    first = datetime.fromisoformat("2024-06-20T10:00:00+00:00")
    bar = {"symbol": "LAST", "market": "US", "timeframe": "1m", "source": "upgrade", "volume": 1, "amount": None}
    prices = dict.fromkeys(("open", "high", "low", "close"), Decimal(7))
    return [{**bar, **prices, "ts": first + timedelta(minutes=minute)} for minute in range(20)]


async def write_and_die() -> None:
    """Store a session, write rows, and exit abruptly after they are acknowledged but before they are flushed."""
    from tiering.access import SESSION, open_access

    async with open_access() as access:
        await access.put(SESSION.key(USER), {"page": "desk"})
        await access.write("market_bars", bars()[:1], mode="analytical", budget=60)
        await access.flush(60)
        await access.write("market_bars", bars()[1:], mode="analytical", budget=60)
        os._exit(0)


async def recover() -> dict[str, Any]:
    """Report what a new client sees before and after it recovers the journal."""
    from tiering.access import SESSION, open_access

    async def count() -> int:
        begin = bars()[0]["ts"]
        rows = await access.read("market_bars", begin, begin + timedelta(hours=1), where={"symbol": "LAST"}, budget=60)
        return len(rows)

    async with open_access() as access:
        found = {"session": await access.get(SESSION.key(USER), budget=10), "before": await count()}
        return found | {"is_written": await access.recover(120), "after": await count(), "expected": len(bars())}


def main() -> None:
    what, project, directory = sys.argv[1], *(Path(name).resolve() for name in sys.argv[2:4])
    gc.set_threshold(50_000, 20, 20)  # otherwise imports take a tenth longer
    sys.path[0] = str(project)
    os.chdir(directory)
    life = CommandRecorder(project, directory)
    found: dict[str, Any] = {}
    try:
        found = {"live": live, "look": look}[what](life)
    finally:
        found |= {"answers": life.answers, "codes": life.codes}
        (directory / f"{what}.json").write_text(json.dumps(found, indent=1), encoding="utf-8")
    if what == "live":
        asyncio.run(write_and_die())


if __name__ == "__main__":
    main()
