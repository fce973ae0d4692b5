"""A whole installation that is destroyed, so that only its backup directory and its key are left."""

import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from dotenv import dotenv_values

from deployments.runtime import bringup
from tests.suites.runbooks.pages import Shell
from tests.suites.runbooks.unscheduled import write_unscheduled_deployments
from tests.support.logins import make_logins_cheap
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.backup.api import backups_of
from tiering.backup.catalogue import open_catalogue
from tiering.embedded import SERVICES, Stack
from tiering.model.backup import StoreName
from tiering.settings import load_recovery_settings

ROWS = {"market_bars": 1 + 2 + 4 + 8 + 16, "news": 1 + 2 + 4 + 8 + 16, "audit_log": 10, "user_activity": 6}
"""What the installation has at the end. Each batch has its own power of two, so a count names the missing ones."""

ROWS_EARLIER = ROWS | {"market_bars": ROWS["market_bars"] - 16, "news": ROWS["news"] - 16}
POLICY = ("retention: 50y", "retention: 51y")


@dataclass(frozen=True)
class LostInstallation:
    """What is left, and what must come back. `earlier` precedes the last rows, the hold and the erasure."""

    backups: Path
    variables: dict
    policy: str
    locked_key: str
    locked_until: datetime
    earlier: datetime

    @property
    def key(self):
        return self.variables["TIERING_BACKUP_KEY"]


@contextmanager
def new_directory():
    """Yield a directory that PostgreSQL's user can enter, and stop whatever runs in it afterwards."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-lost-"))
    directory.chmod(0o711)
    try:
        yield directory
    finally:
        for state in directory.glob("*/.stack/stack.json"):
            bringup.down(state.parent)
        shutil.rmtree(directory)


def wait_archived(site):
    """Wait until everything that has been written so far can be restored, and return that time."""
    now = datetime.now(UTC)
    catalogue = open_catalogue(load_recovery_settings(site.directory / ".env"))
    for store in (StoreName.POSTGRESQL, StoreName.MONGODB):
        wait_until(lambda store=store: backups_of(catalogue, store, "main").window().ends > now, f"archive of {store}")
    return now


def live_and_lose(parent):
    """Run an installation under `parent` with its backups beside it, then kill and delete it."""
    site = Installation(parent / "old")
    backups = parent / "backups"
    site.directory.mkdir()
    (site.directory / "uploads").mkdir()
    (site.directory / "uploads" / "report.txt").write_text("kept")
    (site.directory / ".env").write_text(f"TIERING_BACKUP_DIR={backups}\nTIERING_APP_DATA_DIR=uploads\nOWN_SETTING=7\n")
    site.set_policy(POLICY)
    write_unscheduled_deployments(site.directory)
    with Stack(site.directory / ".stack") as stack, ExitStack() as services:
        make_logins_cheap(stack)
        stack.write_env(site.directory / ".env")
        site.ok("backups", "init")
        site.ok("install")
        variables = Shell(site.directory, prepared=False).variables
        for words in (["stream", "postgresql", "--no-full"], ["stream", "mongodb", "--no-full"], ["heartbeat"]):
            command = [sys.executable, "-m", "tiering.cli", *words]
            services.callback(services.enter_context(subprocess.Popen(command, cwd=site.directory, env=variables)).kill)
        key, until, earlier = _live(site)
        policy = (site.directory / "deployments" / "policies.yaml").read_text()
        lost = LostInstallation(backups, dict(dotenv_values(site.directory / ".env")), policy, key, until, earlier)
        services.close()
        for service in SERVICES:
            stack.kill(service)
    shutil.rmtree(site.directory)
    return lost


def _live(site):
    now = datetime.now(UTC)

    def add(count, bars_days, news_days):
        site.add_bars(now - timedelta(days=bars_days), count, first=count)
        site.add_articles(now - timedelta(days=news_days), count, first=count)

    def move(*datasets):
        for dataset in datasets:
            site.move(dataset, "hot-to-warm", "warm-to-cold", at=now)

    add(1, 0, 0)
    add(2, 30, 30)
    add(4, 1000, 400)
    for at in (now, now - timedelta(days=1000)):
        site.add_audit_events(at, 5)
        site.sql(
            """INSERT INTO hot.user_activity (user_id, activity_id, ts, action)
               SELECT name, gen_random_uuid(), %s, 'view' FROM unnest(%s) name""",
            (at, ["stays-1", "stays-2", "stays-3", "leaves-4711"]),
        )
    move("market_bars", "news", "audit_log", "user_activity")
    assert site.sweep_at_once().code == 0  # the lake now has the only copy of the cold rows
    site.s3().put_object(Bucket="tiering-files", Key="charts/a.png", Body=b"chart")
    (key,) = [key for key in site.lake_keys("lake/audit_log/") if key.endswith(".parquet")]
    until = site.s3().head_object(Bucket=site.setting("lake_bucket"), Key=key)["ObjectLockRetainUntilDate"]
    for store in StoreName:
        site.ok("backup", store, "--no-prove")

    add(8, 1100, 500)
    move("market_bars", "news")  # after the last lake inventory
    earlier = wait_archived(site)
    site.ok("hold", "place", "news", "--reason", "a lawsuit")
    site.ok("erase", "--user", "leaves-4711", "--reason", "a request")
    add(16, 0, 0)
    wait_archived(site)
    return key, until, earlier


def assert_recovered(site, lost, rows=ROWS):
    """Check the rows, the hold, the erasure, the lock and the files of a recovered installation."""
    assert {dataset: site.count(dataset) for dataset in rows} == rows
    assert site.count("user_activity", "user_id = 'leaves-4711'") == 0
    assert site.tiering("erase", "--user", "leaves-4711", "--verify").code == 0
    assert "a lawsuit" in site.ok("hold", "list", "--json").out
    head = site.s3().head_object(Bucket="tiering-lake", Key=lost.locked_key)
    assert (head.get("ObjectLockMode"), head.get("ObjectLockRetainUntilDate")) == ("COMPLIANCE", lost.locked_until)
    assert site.s3().get_object(Bucket="tiering-files", Key="charts/a.png")["Body"].read() == b"chart"
    assert (site.directory / "deployments" / "policies.yaml").read_text() == lost.policy
