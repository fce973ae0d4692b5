"""A list of every row and document that was written, and the tier where it belongs. No recovery can touch it."""

from __future__ import annotations

import csv
import json
from datetime import UTC, datetime, timedelta
from typing import Any

from tests.suites.compose.host import Host

AGE_DAYS = {"hot": 0, "warm": 100, "cold": 1000}
ROWS_PER_WRITE = 200
DRIVERS = """
import json, os, datetime, psycopg2, pymongo
postgres = psycopg2.connect(os.environ["TIERING_HOT_PG_URL"])
postgres.autocommit = True
cursor = postgres.cursor()
mongo = pymongo.MongoClient(os.environ["TIERING_HOT_MONGO_URL"], tz_aware=True).get_default_database()
"""
WRITE = """
at = datetime.datetime.fromtimestamp({seconds}, datetime.UTC)
cursor.execute("INSERT INTO hot.orders SELECT id, %s, '订单 ' || id FROM generate_series(1, {count}) AS id", [at])
mongo.notes.insert_many([{{"ts": at, "body": f"note {{number}}"}} for number in range(1, {count} + 1)])
print("null")
"""
READ = """
tiers = {}
for tier, notes in {"hot": mongo.notes, "warm": mongo.warm_notes}.items():
    cursor.execute(f"SELECT extract(epoch FROM ts)::bigint || '|' || body FROM {tier}.orders")
    tiers[tier] = [line for (line,) in cursor]
    tiers[tier] += [f"{note['ts'].timestamp():.0f}|{note['body']}" for note in notes.find()]
print(json.dumps(tiers))
"""
LINE = "concat_ws('|', extract(epoch FROM ts)::bigint, body) AS line"


def run_python(host: Host, code: str) -> Any:
    """Run a program in a worker's pod, which can reach every server. Return the JSON that it prints."""
    host.checkout.with_name("program.py").write_text(code)
    return json.loads(host.run("kubectl -n tiering exec -i deploy/worker -- python - < ../program.py"))


class Twin:
    """Writes with the drivers alone, and remembers each line's tier in a file, so that a kept run can be continued."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._file = host.checkout.with_name("cluster-twin.json")

    def clear(self) -> None:
        self._file.write_text("{}")

    def write(self, tier: str) -> None:
        """Add rows and documents that are due for a tier; unless that is the hot one, on a day of their own."""
        tiers = json.loads(self._file.read_text())
        at = datetime.now(UTC)
        if tier != "hot":
            at -= timedelta(days=AGE_DAYS[tier] + len(tiers) // ROWS_PER_WRITE)
        seconds = int(at.timestamp())
        run_python(self._host, DRIVERS + WRITE.format(seconds=seconds, count=ROWS_PER_WRITE))
        for number in range(1, ROWS_PER_WRITE + 1):
            tiers[f"{seconds}|订单 {number}"] = tier
            tiers[f"{seconds}|note {number}"] = tier
        self._file.write_text(json.dumps(tiers))

    def compare(self) -> None:
        """Compare all tiers together through a query, and the hot and warm ones directly. The rest is thus cold."""
        tiers = json.loads(self._file.read_text())
        statement = f"SELECT {LINE} FROM orders UNION ALL SELECT {LINE} FROM notes"
        answer = self._host.run(f'kubectl -n tiering exec deploy/worker -- tiering query --out - "{statement}"')
        assert sorted(row["line"] for row in csv.DictReader(answer.splitlines())) == sorted(tiers)
        counts = {"all tiers": len(tiers)}
        for tier, lines in run_python(self._host, DRIVERS + READ).items():
            assert sorted(lines) == sorted(line for line in tiers if tiers[line] == tier), tier
            counts[tier] = len(lines)
        print(f"equal to the twin: {counts}")
