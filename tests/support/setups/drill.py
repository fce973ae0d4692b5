"""A small platform for drills: data in every store, heartbeats, WAL and oplog archiving, and backups."""

from __future__ import annotations

import base64
import logging
import random
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from pydantic import SecretStr

from tests.support.setups.table_dataset import InstalledTable
from tests.support.wait import wait_until
from tiering.backup import api as cli_backup_kit
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo import oplog
from tiering.backup.mongo import take as backup_mongo
from tiering.backup.postgres import take as backup_postgres
from tiering.backup.postgres.wal.stream import WalReceiver
from tiering.backup.postgres.wal.watch import ArchiveWatch
from tiering.backup.redis import take as backup_redis
from tiering.backup.vault.opening import open_vault
from tiering.embedded import Stack
from tiering.lifecycle import install
from tiering.model import Form, Transition
from tiering.model.backup import BackupKind, StoreName
from tiering.model.recovery import DrillReport, Incident
from tiering.policy.parser import parse_policies
from tiering.recovery import api, baseline
from tiering.recovery.corruption import Check
from tiering.recovery.drill import RecoveryDrill, run_stages
from tiering.recovery.heartbeat import HeartbeatWriter, open_beat_ledgers
from tiering.recovery.run import DrillKit
from tiering.settings import RecoverySettings, Settings
from tiering.stores.opening import Stores, open_stores
from tiering.tradingagents.seed import api as seed

log = logging.getLogger(__name__)
POLICIES = Path(__file__).parents[3] / "deployments" / "policies.yaml"
KEY = base64.b64encode(bytes(range(32))).decode()
DATASETS = ("market_bars", "news", "social_sentiment", "analysis_sessions", "analysis_results", "research_reports")
SMALL = seed.SeedScale(symbols=3, days=2, seed=7)


@dataclass
class DrillPlatform:
    """Everything that a drill's test needs of the primary, and how to open the kit without it."""

    stack: Stack
    settings: Settings
    stores: Stores
    heart: HeartbeatWriter
    recovery: RecoverySettings
    catalogue: Catalogue
    problems: list[str] = field(default_factory=list)

    def kit(self) -> DrillKit:
        """Open the kit from bucket and key alone."""
        return self.kit_of(self.recovery)

    def kit_of(self, settings: RecoverySettings) -> DrillKit:
        """Open the kit of another bucket."""
        return api.build_drill_kit(settings)

    def describe(self) -> None:
        """Save the primary's baseline in the vault."""
        site = api.site_of(self.settings, POLICIES.read_text(encoding="utf-8"))
        baseline.store_if_changed(self.catalogue.vault, baseline.take_baseline(self.stores, site, _now()))

    def back_up(self) -> None:
        """Take a full backup of every store."""
        assert self.settings.hot_mongo_url is not None
        backup_mongo.take_mongo_backup(self.catalogue, self.settings.hot_mongo_url, "main", _now())
        backup_postgres.take_postgres_backup(self.catalogue, self.settings.hot_pg_url, "main", BackupKind.FULL, _now())
        self.back_up_redis(self.catalogue)
        for store in (StoreName.LAKE, StoreName.APPLICATION_DATA, StoreName.CONFIGURATION):
            cli_backup_kit.take_backup(self.settings, self.catalogue, store, BackupKind.FULL, "main", _now())

    def back_up_redis(self, catalogue: Catalogue) -> None:
        """Take a set of snapshots."""
        backup_redis.take_redis_backup(catalogue, SecretStr(self.stack.redis.url), "main", _now())

    def beat_on(self, count: int = 3) -> None:
        """Wait until every store has `count` more heartbeats."""
        assert self.heart.last is not None
        due = self.heart.last.seq + count
        wait_until(lambda: all(lane.acknowledged and lane.acknowledged.seq >= due for lane in self.heart.lanes[:-1]))


@contextmanager
def open_drill_world(stack: Stack, scale: seed.SeedScale = SMALL) -> Iterator[DrillPlatform]:
    """Install and seed, and run the heartbeat writer and the archivers until exit."""
    files = stack.directory / "application"
    _write_files(files)
    settings = stack.settings().model_copy(update={"backup_key": SecretStr(KEY), "app_data_dir": files})
    keys = ("s3_url", "s3_access_key", "s3_secret_key", "s3_region", "backup_bucket", "backup_key")
    recovery = RecoverySettings(_env_file=None, **{key: getattr(settings, key) for key in keys})  # type: ignore[call-arg]
    policies = parse_policies(POLICIES.read_text(encoding="utf-8"), str(POLICIES))
    with ExitStack() as open_until_end:
        stores = open_until_end.enter_context(open_stores(settings, policies))
        _fill(stores, scale)
        heart = open_until_end.enter_context(HeartbeatWriter(open_beat_ledgers(stores), new_chain=True))
        world = DrillPlatform(stack, settings, stores, heart, recovery, Catalogue(open_vault(recovery)))
        open_until_end.enter_context(_archiving(world))
        world.describe()
        world.back_up()
        yield world


def _fill(stores: Stores, scale: seed.SeedScale) -> None:
    now = _now()
    install.install_tables(stores)
    for name in DATASETS:
        dataset = stores.policies.dataset(name)
        assert dataset is not None
        if dataset.form is Form.TABLE:
            install.install_dataset(stores, dataset)
        seed.seed_dataset(stores, name, now, scale)
    index_bars = stores.policies.dataset("index_bars")  # it stays empty
    assert index_bars is not None
    install.install_dataset(stores, index_bars)
    from tiering.tradingagents.seed import users as seed_users

    seed_users.load_state(stores, now, 20, 7)
    _archive_a_day(stores, now)


def _archive_a_day(stores: Stores, now: datetime) -> None:
    """Move one old day of bars to the lake, so that there is an archive to lose."""
    dataset = stores.policies.dataset("market_bars")
    assert dataset is not None
    world = InstalledTable(stores, dataset, now)
    world.insert_day(now.replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=2200))
    world.run(Transition.HOT_TO_WARM)
    assert world.run(Transition.WARM_TO_COLD)


def _write_files(directory: Path) -> None:
    """Write what an application keeps beside its databases."""
    for number in range(20):
        file = directory / f"models/{number % 3}/weights-{number}.bin"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(random.Random(number).randbytes(10_000 + number))


@contextmanager
def _archiving(world: DrillPlatform) -> Iterator[None]:
    """Archive the WAL and the oplog."""
    stop = threading.Event()
    assert world.settings.hot_mongo_url is not None
    url = world.settings.hot_mongo_url

    def archive_mongo() -> None:
        oplog.stream_oplog(
            world.catalogue,
            url,
            "main",
            clock=_now,
            stop=stop,
            on_gap=lambda gap: world.problems.append(str(gap)),
            on_error=lambda exc: world.problems.append(str(exc)),
        )

    receiver = WalReceiver(world.catalogue, world.settings.hot_pg_url, "main", report=world.problems.append)
    threads = [threading.Thread(target=archive_mongo, daemon=True)]
    threads.append(threading.Thread(target=receiver.run, args=(stop,), daemon=True))
    # As `tiering stream postgresql` does: without its merges a restore would fetch thousands of small objects.
    watch = ArchiveWatch(world.catalogue, world.settings.hot_pg_url, "main", report=log.info)
    threads.append(threading.Thread(target=watch.run, args=(stop,), daemon=True))
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(timeout=30)


def _now() -> datetime:
    return datetime.now(UTC)


def run_drill(
    kit: DrillKit,
    tier: int,
    incident: Incident,
    *,
    seed: int,
    incident_at: datetime | None = None,
    check: Check | None = None,
    is_quick: bool = False,
) -> DrillReport:
    """Run one `RecoveryDrill` and return its report, whether it passed or not."""
    drill = RecoveryDrill(kit, tier, incident, seed=seed, incident_at=incident_at, check=check, is_quick=is_quick)
    with closing(drill):
        return run_stages(drill)
