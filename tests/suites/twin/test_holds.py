"""Whatever the units are or become, the rows of a held range stay, as in a plain table whose DELETE spares them."""

import json
from datetime import UTC, datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import pytest

from tests.suites.history.flow_calls import MOVE_FLOWS, call_flow
from tests.support.seeds import choose_seed
from tests.support.setups.installation import Installation

ZONES = ("America/New_York", "Asia/Shanghai", "Asia/Kolkata", "Pacific/Auckland", "Europe/Berlin")
UNITS = ("1mo", "2mo", "3mo", "21d", "30d")
NOW = datetime(2024, 6, 1, tzinfo=UTC)
NEVER_HELD = datetime(2019, 1, 15, tzinfo=UTC)
POLICY = "old: {hot_to_warm: 1y, warm_to_cold: 2y, retention: 3y}\nsweep: {undo_window: 0h, grace: 0h}\ndatasets: "
COLUMNS = "(id int, at timestamptz, PRIMARY KEY (id, at))"


class HeldEvents(Installation):
    """Hourly events of early 2020, all past their retention. The twin has the same rows, and the held ranges."""

    def create(self, layout, zone, unit):
        self.layout = layout
        self.sql(f"CREATE TABLE twin {COLUMNS}; CREATE TABLE held (range tstzrange)")
        self.sql("""INSERT INTO twin SELECT n, timestamptz '2020-02-02Z' + n * interval '1 h'
                    FROM generate_series(1, 2000) n""")
        self.sql("INSERT INTO twin VALUES (0, %s), (-1, %s)", (NOW, NEVER_HELD))
        if layout == "documents":
            with self.mongo() as database:
                database.events.insert_many({"id": number, "at": at} for number, at in self.sql("TABLE twin"))
        elif layout == "rows":
            self.sql(f"CREATE TABLE events {COLUMNS}; CREATE INDEX ON events (at); INSERT INTO events TABLE twin")
        else:
            self.sql(f"CREATE TABLE events {COLUMNS} PARTITION BY RANGE (at)")
            for year, month in ((2019, 1), (2020, 2), (2020, 3), (2020, 4), (2024, 5), (2024, 6)):
                bounds = f"FROM ('{year}-{month}-01 {zone}') TO ('{year}-{month + 1}-01 {zone}')"
                self.sql(f"CREATE TABLE events_{year}_{month} PARTITION OF events FOR VALUES {bounds}")
            self.sql("INSERT INTO events TABLE twin")
        self.install("events", unit)

    def install(self, name, unit):
        self.name = name
        entry = {"class": "old", "time_column": "at", "unit": unit}
        if self.layout == "documents":
            entry |= {"collection": "events", "late": "accept", "key": ["_id"], "fields": {"id": "long"}}
        else:
            entry |= {"table": "public.events", "key": ["id", "at"]}
        (self.directory / "deployments" / "policies.yaml").write_text(POLICY + json.dumps({name: entry}))
        self.ok("install")

    def hold(self, begin, end):
        self.sql("INSERT INTO held VALUES (tstzrange(%s, %s))", (begin, end))
        placed = self.ok("hold", "place", self.name, "--from", begin, "--to", end, "--reason", "a case", "--json")
        return placed.json["holds"][0]["name"]

    def ids(self):
        return {number for (number,) in self.ok("query", f"SELECT id FROM {self.name}", "--json").json["rows"]}


def draw_range(random, month):
    """Draw a range that starts near a local midnight at which partitions or units may end."""
    begin = datetime(2020, month, 1, tzinfo=ZoneInfo(random.choice(ZONES))) + timedelta(hours=random.randint(-6, 6))
    return begin, begin + timedelta(hours=random.choice((2, 9, 24, 500)))


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["partitions", "rows", "documents"])
def test_drawn_holds_outlast_policy_edits_expiry_and_the_sweep(layout, fresh_settings, session_prefect, tmp_path):
    random = Random(f"{layout} {choose_seed()}")
    site = HeldEvents.configured(fresh_settings, tmp_path)
    first_unit, second_unit = random.sample(UNITS, 2)
    first_month, second_month = random.sample((3, 4), 2)
    site.create(layout, random.choice(ZONES), first_unit)
    names = [site.hold(*draw_range(random, first_month))]
    site.install("events" if layout == "partitions" else random.choice(("events", "renamed")), second_unit)
    site.move(site.name, "hot-to-warm", at=datetime(2022, 1, 1, tzinfo=UTC))
    site.move(site.name, "warm-to-cold", at=datetime(2022, random.choice((3, 4, 8)), 15, tzinfo=UTC))
    if random.random() < 0.5:
        names.append(site.hold(*draw_range(random, second_month)))
    site.install(site.name, random.choice(UNITS))

    expired = call_flow(session_prefect, site, MOVE_FLOWS["expire"], dataset=site.name, at=NOW)
    assert expired.code == 0, expired.err
    assert site.sweep_at_once().code == 0
    site.sql("DELETE FROM twin WHERE id <> 0 AND NOT EXISTS (SELECT FROM held WHERE range @> at)")

    held_ids = {number for (number,) in site.sql("SELECT id FROM twin WHERE id <> 0")}
    kept_ids = site.ids()
    assert held_ids - kept_ids == set()
    assert -1 not in kept_ids
    for number in (min(held_ids), max(held_ids)):
        refused = site.tiering("delete", site.name, "--where", f"id = {number}", "--yes")
        assert "under legal hold" in refused.err

    for name in names:
        site.ok("hold", "lift", name, "--reason", "closed")
    site.move(site.name, "expire", at=NOW)
    assert site.ids() == {0}
