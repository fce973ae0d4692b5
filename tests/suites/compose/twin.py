"""A list of every row and document that was written, and where it belongs. No recovery can touch it."""

from __future__ import annotations

import csv
import json
from datetime import UTC, datetime, timedelta

from tests.suites.compose.host import Host
from tests.support.setups.installation import Installation

AGE_DAYS = {"hot": 0, "warm": 100, "cold": 1000}
SEEDED = "any"
"""In place of a tier, for the rows whose times `tiering seed` has chosen."""

COLUMNS = {
    "market_bars": "symbol, market, timeframe, open, high, low, close, volume, amount, source",
    "user_activity": "user_id, activity_id, action",
    "notes": "user_id, body",
}
TABLES = ("market_bars", "user_activity")
ADD_BARS = """INSERT INTO hot.market_bars
SELECT 'S' || n, 'CN', '1m', %s, n + 1, n + 3, n, n + 1.5, random() * 1e6, random() * 1e7, 'twin'
FROM generate_series(1, 50) AS n"""
ADD_ACTIVITY = "INSERT INTO hot.user_activity SELECT unnest(%s), gen_random_uuid(), %s, 'login'"


def as_line(dataset: str) -> str:
    """Return an expression for a row's text, which is the same in PostgreSQL and DuckDB."""
    return f"concat_ws('|', '{dataset}', extract(epoch FROM ts)::bigint, {COLUMNS[dataset]})"


def format_note(note: dict) -> str:
    return f"notes|{note['ts'].timestamp():.0f}|{note['user_id']}|{note['body']}"


class Application(Installation):
    """Connects to the published ports with the drivers alone."""

    def __init__(self, host: Host) -> None:
        self._env = host.env

    def setting(self, name):
        return self._env[f"TIERING_{name.upper()}"]


class Twin:
    """Writes to the stores, and remembers each line's tier in a file, so that a kept run can be continued."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._file = host.checkout.with_name("twin.json")

    def read(self) -> dict[str, str]:
        return json.loads(self._file.read_text()) if self._file.exists() else {}

    def replace(self, tiers: dict[str, str]) -> None:
        self._file.write_text(json.dumps(tiers))

    def copy_seeded_rows(self) -> None:
        lines = self._read_tier("hot")
        assert lines
        self.replace(dict.fromkeys(lines, SEEDED))

    def write(self, tier: str, people: list[str]) -> None:
        """Add rows and documents that are due for a tier; unless that is the hot one, on a day of their own."""
        tiers = self.read()
        earlier_writes = len({line.split("|")[1] for line in tiers if tiers[line] == tier})
        at = datetime.now(UTC).replace(microsecond=0)
        if tier != "hot":
            at -= timedelta(days=AGE_DAYS[tier] + 2 * earlier_writes)
        application = Application(self._host)
        rows = application.sql(f"{ADD_BARS} RETURNING {as_line('market_bars')}", (at,))
        rows += application.sql(f"{ADD_ACTIVITY} RETURNING {as_line('user_activity')}", (people, at))
        notes = [{"ts": at, "user_id": person, "body": f"买入 {len(tiers)}"} for person in people]
        with application.mongo() as database:
            database["notes"].insert_many(notes)
        lines = [line for (line,) in rows] + [format_note(note) for note in notes]
        self.replace(tiers | dict.fromkeys(lines, tier))

    def forget(self, person: str) -> None:
        self.replace({line: tier for line, tier in self.read().items() if person not in line})

    def compare(self) -> None:
        """Compare all tiers together through a query, and the hot and warm ones directly. The rest is thus cold."""
        tiers = self.read()
        statement = " UNION ALL ".join(f"SELECT {as_line(dataset)} AS line FROM {dataset}" for dataset in COLUMNS)
        self._file.with_name("all.sql").write_text(statement)
        answer = self._host.run("compose exec worker tiering query --out - - < ../all.sql")
        _require_same("all tiers", [row["line"] for row in csv.DictReader(answer.splitlines())], list(tiers))
        for tier in ("hot", "warm"):
            found = [line for line in self._read_tier(tier) if tiers.get(line) != SEEDED]
            _require_same(f"the {tier} tier", found, [line for line in tiers if tiers[line] == tier])

    def _read_tier(self, tier: str) -> list[str]:
        application = Application(self._host)
        lines = []
        for table in TABLES:
            lines += [line for (line,) in application.sql(f"SELECT {as_line(table)} FROM {tier}.{table}")]
        with application.mongo() as database:
            lines += map(format_note, database["notes" if tier == "hot" else "warm_notes"].find())
        return lines


def _require_same(where: str, found: list[str], expected: list[str]) -> None:
    missing = sorted(set(expected) - set(found))
    extra = sorted(set(found) - set(expected))
    summary = f"{where}: {len(found)} lines instead of {len(expected)}; missing {missing[:9]}, extra {extra[:9]}"
    assert sorted(found) == sorted(expected), summary
