"""The least that the recovery flows need: one table with WAL archiving and heartbeats, the lake, and a file."""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from tests.support.logins import make_logins_cheap
from tests.support.setups.drill import DrillPlatform
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.backup.api import take_backup
from tiering.backup.catalogue import Catalogue
from tiering.backup.postgres.wal.stream import WalReceiver
from tiering.backup.postgres.wal.watch import ArchiveWatch
from tiering.backup.vault.opening import open_vault
from tiering.context import load_policies
from tiering.embedded import Stack
from tiering.model.backup import BackupKind, StoreName
from tiering.recovery import api, baseline
from tiering.recovery.heartbeat import HeartbeatWriter, open_beat_ledgers
from tiering.settings import RecoverySettings, Settings
from tiering.stores.opening import open_stores

POLICY = """\
telemetry: {hot_to_warm: 7d, warm_to_cold: 6mo, retention: 20y}
datasets:
  readings: {class: telemetry, table: public.readings, time_column: ts, key: [id], unit: 1d}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, retention: {full: 30d, log: 7d}}
  lake: {full: every 1h, retention: 30d}
  application_data: {full: every 1h, retention: 30d}
  configuration: {full: every 1h, retention: 30d}
disaster_recovery:
  probe: 60s
  tiers:
    1: {components: [postgresql_primary], rto: 30min, rpo: 1h}
    2: {components: [archival_data], rto: 1d, rpo: 1d}
"""
TABLE = """
CREATE TABLE public.readings (id int PRIMARY KEY, ts timestamptz NOT NULL);
CREATE INDEX ON public.readings (ts);
INSERT INTO public.readings VALUES (1, '2024-01-01Z'), (2, '2025-01-01Z');
"""


@contextmanager
def open_small_platform() -> Iterator[DrillPlatform]:
    """Start a stack and back it up. The heartbeat writer and the archiver run until exit."""
    with ExitStack() as until_end:
        directory = Path(until_end.enter_context(tempfile.TemporaryDirectory(prefix="tiering-drill-flow-")))
        directory.chmod(0o711)
        stack = until_end.enter_context(Stack(directory / "stack", services={"postgres", "s3"}))
        make_logins_cheap(stack)
        settings = _install(stack, directory)
        recovery = RecoverySettings(_env_file=directory / ".env")  # type: ignore[call-arg]
        catalogue = Catalogue(open_vault(recovery))
        stores = until_end.enter_context(open_stores(settings, load_policies(settings.policies)))
        heart = until_end.enter_context(HeartbeatWriter(open_beat_ledgers(stores), new_chain=True))
        for service in (WalReceiver, ArchiveWatch):
            stop = threading.Event()
            archiver = service(catalogue, settings.hot_pg_url, "main", report=print)
            thread = threading.Thread(target=archiver.run, args=(stop,), daemon=True)
            thread.start()
            until_end.callback(thread.join)
            until_end.callback(stop.set)
        world = DrillPlatform(stack, settings, stores, heart, recovery, catalogue)
        save_baseline(world)
        wait_until(lambda: all(lane.acknowledged for lane in heart.lanes), "the first heartbeats")
        for store in (StoreName.POSTGRESQL, StoreName.LAKE, StoreName.APPLICATION_DATA, StoreName.CONFIGURATION):
            take_backup(settings, catalogue, store, BackupKind.FULL, "main", datetime.now(UTC))
        yield world


def save_baseline(world: DrillPlatform) -> None:
    taken = baseline.take_baseline(world.stores, api.site_of(world.settings, POLICY), datetime.now(UTC))
    baseline.store_if_changed(world.catalogue.vault, taken)


def _install(stack: Stack, directory: Path) -> Settings:
    files = directory / "application"
    files.mkdir()
    (files / "report.txt").write_text("text")
    policy = directory / "deployments" / "policies.yaml"
    settings = stack.settings().model_copy(update={"app_data_dir": files, "policies": policy})
    site = Installation.configured(settings, directory)
    policy.write_text(POLICY)
    for unused in ("trading_warm", "prefect"):  # each restore would copy them
        site.sql(f"DROP DATABASE {unused}")
    site.sql(TABLE)
    site.ok("install")
    site.move("readings", "hot-to-warm", "warm-to-cold")
    return settings
