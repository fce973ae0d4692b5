"""Open what the drill of a failover needs: both regions to look at, and clones of the copies to promote."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial

from pydantic import SecretStr

from tiering.backup.sources import database_of, servers_of
from tiering.backup.stores.postgres.programs import PgTools, find_programs
from tiering.backup.stores.postgres.wal import WalServer, places_of
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.model.recovery import DrillReport
from tiering.regions.api.failover import open_failover
from tiering.regions.api.incumbent import mirrors_of
from tiering.regions.api.status import find_regions, look, open_places, region_settings
from tiering.regions.drill import Kit, run_region_drill
from tiering.regions.failover import Candidate
from tiering.regions.lease import LIFE
from tiering.regions.status import look_at_regions
from tiering.settings import RegionSettings, Settings
from tiering.stores.postgres.connection import Postgres
from tiering.stores.servers.heartbeat import BeatLedger, PostgresBeats
from tiering.stores.servers.scratch import ScratchServer

NOT_CLONED = "PostgreSQL was promoted as a clone; the copies of MongoDB and Redis follow, and were not promoted"


def drill_regions(settings: Settings, now: datetime, life: timedelta = LIFE) -> DrillReport | None:
    """Drill the failover from the region that takes writes to the next one; None: no other one has databases.

    Raises:
        SettingsError: nobody says where the witness is.
    """
    policy = find_regions(settings)
    if policy is None:
        return None
    old = look(settings, policy).primary or policy.primary
    able = {name: region_settings(settings, policy, name) for name in (*policy.backups, policy.primary) if name != old}
    to, region = next(((name, found) for name, found in able.items() if found and found.hot_pg_url), ("", None))
    if region is None:
        return None
    lease = open_failover(settings, policy, to, lambda _: None, life).lease
    with open_places(settings, policy) as places:
        kit = Kit(
            policy=policy,
            old=old,
            to=to,
            look=lambda: look_at_regions(policy, places, datetime.now(UTC)),
            lease=lease,
            mirrors=partial(mirrors_of, settings, old, to),
            clones=partial(_clones, settings, region),
            not_cloned=NOT_CLONED,
        )
        return run_region_drill(kit, now)


@contextmanager
def _clones(settings: Settings, region: RegionSettings) -> Iterator[Candidate]:
    """Copy the region's PostgreSQL servers; to promote one is to start it: it opens with all that had arrived."""
    steps: dict[str, Callable[[], None]] = {}
    ledgers: list[BeatLedger] = []
    scratch = LocalScratchPostgres(settings.scratch_dir, find_programs)
    with ExitStack() as until_end:
        for source, url in servers_of(region.hot_pg_url, region.warm_pg_url, places_of).items():
            data, facts = until_end.enter_context(scratch.directory()) / "data", WalServer(url).facts()
            PgTools(find_postgres_bin()).of_version(int(facts["server_version"]), source).clone(url, data)
            server = scratch.start(data, str(facts["superuser"]))
            steps[f"postgresql/{source}"] = partial(_open, f"postgresql/{source}", url, server, until_end, ledgers)
        yield Candidate(steps, ledgers)


def _open(
    name: str,
    url: SecretStr,
    server: AbstractContextManager[ScratchServer],
    until_end: ExitStack,
    ledgers: list[BeatLedger],
) -> None:
    clone = until_end.enter_context(server).url(database_of(url))
    ledgers.append(PostgresBeats(name, until_end.enter_context(closing(Postgres(clone, name)))))
