"""An installation with a user's own policy, one table, and backups of PostgreSQL and the lake."""

import re
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

from tests.recovery.sites import drill_latest
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.backup import api
from tiering.backup.catalogue import open_catalogue
from tiering.model.backup import StoreName
from tiering.model.recovery import Incident
from tiering.settings import load_recovery_settings

DATA = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 5y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d, suite: readings.suite.json}
"""
SUITE = '{"name": "readings", "expectations": []}'
POSTGRESQL = "  postgresql: {full: daily 02:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}\n"
STRATEGY = f"backup_strategy:\n{POSTGRESQL}  lake: {{full: every 6h, retention: 30d}}\n"
RECOVERY = """\
disaster_recovery:
  probe: 10min
  components:
    sensors_api: {store: postgresql, query: "SELECT * FROM live.readings ORDER BY ts DESC LIMIT 1"}
  tiers:
    1: {components: [postgresql_primary, sensors_api], rto: 15min, rpo: 1min}
"""
POLICY = DATA + STRATEGY + RECOVERY
ROWS = 1 + 2 + 4
FOREIGN = re.compile("mongo|redis|market_bars|positions|trading_api", re.IGNORECASE)
SERVICES = """from pathlib import Path; from deployments.runtime.services import run_services
run_services(["postgresql-log", "mongodb-log", "heartbeat"], Path("logs"))"""


class OwnPolicyInstallation(Installation):
    """An installation that fails a test if a command mentions a store or a table that its policy does not name."""

    def tiering(self, *words):
        ran = super().tiering(*words)
        assert not FOREIGN.search(ran.out + ran.err), ran.out + ran.err
        return ran

    def drill(self, incident=Incident.PERFORMANCE_DEGRADATION):
        report = drill_latest(self, incident)
        assert not FOREIGN.search(str(report)), report
        return report

    def write_policy(self, text):
        new = self.directory / "deployments" / "new.yaml"
        new.write_text(text)
        new.replace(new.with_name("policies.yaml"))

    @contextmanager
    def policy(self, text):
        self.write_policy(text)
        try:
            yield
        finally:
            self.write_policy(POLICY)

    def log(self, service):
        file = self.directory / "logs" / f"{service}.log"
        return file.read_text() if file.exists() else ""

    def slots(self):
        return self.sql("SELECT slot_name, active FROM pg_replication_slots")

    def wait_archived(self, seconds=0):
        due = datetime.now(UTC) + timedelta(seconds=seconds)
        wait_until(lambda: self.sql("SELECT max(at) > %s FROM tiering.heartbeat", (due,))[0][0], "a heartbeat")
        catalogue = open_catalogue(load_recovery_settings(self.directory / ".env"))
        wait_until(lambda: api.backups_of(catalogue, StoreName.POSTGRESQL, "main").window().ends > due, "the WAL")

    def remarks(self, topic):
        found = self.tiering("doctor", "--json").json["remarks"]
        return [(one["verdict"], one["text"]) for one in found if one["topic"] == topic]


def fill(site):
    site.ok("backups", "init")
    site.sql("""CREATE SCHEMA hot; CREATE TABLE hot.readings (sensor text, ts timestamptz, value float8,
                PRIMARY KEY (sensor, ts)) PARTITION BY RANGE (ts)""")
    site.ok("install")
    now = datetime.now(UTC)
    for count, days in ((1, 0), (2, 30), (4, 400)):
        insert = "INSERT INTO hot.readings SELECT 's' || n, %s, n FROM generate_series(1, %s) n"
        site.sql(insert, (now - timedelta(days=days), count))
    site.move("readings", "hot-to-warm", "warm-to-cold", at=now)


def with_probes(components, tier):
    definitions = "".join(f"    {line}\n" for line in components)
    text = POLICY.replace("  components:\n", f"  components:\n{definitions}")
    return text.replace("sensors_api], rto: 15min, rpo: 1min", f"{tier}], rto: 1h, rpo: 6h")
