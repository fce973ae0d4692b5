"""Projects in a temporary directory, for the tests of what is deployed. No server is started or contacted."""

import functools
import subprocess
from pathlib import Path

import yaml

PROJECT = Path(__file__).parents[2]
SHIPPED = (PROJECT / "deployments" / "policies.yaml").read_text()
RELEASES = ("7ade208", "647879d")
TELEMETRY = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 5y}
datasets:
  readings: {class: telemetry, time_column: ts, key: [sensor, ts], unit: 1d}
"""
PROTECTED = f"""{TELEMETRY}\
backup_strategy:
  postgresql: {{full: daily 02:00 UTC, log: continuous, retention: {{full: 30d, log: 7d}}}}
  lake: {{full: every 6h, retention: 30d}}
disaster_recovery:
  components:
    sensors_api: {{store: postgresql, query: "SELECT * FROM live.readings ORDER BY ts DESC LIMIT 1"}}
  tiers:
    1: {{components: [postgresql_primary, sensors_api], rto: 15min, rpo: 1min}}
"""
SETTINGS = {
    "hot_pg_url": "postgresql://postgres.invalid/hot",
    "warm_pg_url": "postgresql://postgres.invalid/hot",
    "s3_url": "http://s3.invalid",
    "hot_mongo_url": "mongodb://mongodb.invalid/hot",
    "redis_url": "redis://redis.invalid/0",
    "backup_key": "A" * 43 + "=",
}


@functools.cache
def released(commit, path):
    """Read a file of a release."""
    done = subprocess.run(["git", "show", f"{commit}:{path}"], cwd=PROJECT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"needs commit {commit}: run `git fetch --unshallow`. Git reports: {done.stderr}"
    return done.stdout


def load(text):
    return yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))


def by_name(document):
    """Index a document's deployments as Prefect names them."""
    entries = document["deployments"]
    return {f"{one['entrypoint'].rpartition('.')[2].replace('_', '-')}/{one['name']}": one for one in entries}


def crons(document):
    return {name: [one["cron"] for one in entry.get("schedules", [])] for name, entry in by_name(document).items()}
