"""Open what a failover needs: the witness, and the stores of the region that takes over; nothing of the lost one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial

from pydantic import SecretStr

from tiering import errors
from tiering.backup.sources import servers_of
from tiering.backup.stores.postgres.wal import places_of as postgres_places
from tiering.model.regions import RegionPolicy, Role, Switch, SwitchPlan
from tiering.recovery.notify import Notice
from tiering.recovery.notify import tell as tell_people
from tiering.regions.api.incumbent import open_incumbent
from tiering.regions.api.operators import elasticache_of, postgres_fence, promoter_of
from tiering.regions.api.status import look, region_settings
from tiering.regions.failover import Candidate, Failover
from tiering.regions.lease import LIFE, RegionLease
from tiering.regions.stores.mongo import RegionMembers
from tiering.regions.stores.redis import RegionRedis
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import RegionSettings, Settings
from tiering.stores.mongo.documents import Documents
from tiering.stores.mongo.server.connection import places_of as mongo_places
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import promote, role_of
from tiering.stores.servers.heartbeat import BeatLedger, MongoBeats, ObjectBeats, PostgresBeats, RedisBeats


def open_failover(
    settings: Settings, policy: RegionPolicy, to: str, tell: Callable[[str], None], life: timedelta = LIFE
) -> Failover:
    """Open a failover to a region.

    Raises:
        SettingsError: nobody says where the witness is.
    """
    witness = region_settings(settings, policy, policy.witness)
    if witness is None or witness.s3_url is None:
        hint = f"Write its TIERING_S3_… and TIERING_WITNESS_BUCKET into .env.{policy.witness} (docs/guides/regions.md)."
        raise errors.SettingsError("fail over to", to, f"nobody says where the witness {policy.witness} is", hint)
    records = PlainRecords(_bucket(witness, witness.witness_bucket))
    found = {name: region_settings(settings, policy, name) for name in policy.names}
    able = {name: region for name, region in found.items() if region and region.hot_pg_url and region.s3_url}
    own = {name: PlainRecords(_bucket(region, region.backup_bucket)) for name, region in able.items()}

    def announce(title: str, text: str) -> None:
        tell_people(settings.notify_urls, Notice(title, text, is_good=True))
        tell(f"{title}. {text}")

    return Failover(
        policy, to, partial(look, settings, policy), RegionLease(records, own, life), records, tell, announce
    )


@contextmanager
def open_candidate(
    settings: Settings, policy: RegionPolicy, to: str, *, is_planned: bool = False
) -> Iterator[Candidate]:
    """Open the stores of the region that takes over. `is_planned`: the other one lives, and its Redis hands over."""
    region = region_settings(settings, policy, to)
    if region is None:
        raise errors.SettingsError("fail over to", to, "nobody says where its stores are", f"Write .env.{to}.")
    steps: dict[str, Callable[[], None]] = {}
    ledgers: list[BeatLedger] = []
    with ExitStack() as until_end:
        for source, url in servers_of(region.hot_pg_url, region.warm_pg_url, postgres_places).items():
            database = until_end.enter_context(closing(Postgres(url, name := f"postgresql/{source}")))
            steps[name] = partial(_promote, database, region, source, is_planned)
            ledgers.append(PostgresBeats(name, database))
        for source, url in servers_of(region.hot_mongo_url, region.warm_mongo_url, mongo_places).items():
            members = until_end.enter_context(closing(RegionMembers(url, name := f"mongodb/{source}")))
            steps[name] = members.take_over
            ledgers.append(MongoBeats(name, until_end.enter_context(closing(Documents(url, name)))))
        if region.redis_url is not None:
            steps["redis/main"] = partial(_take_over, region, region.redis_url, is_planned)
            ledgers.append(until_end.enter_context(closing(RedisBeats("redis/main", region.redis_url))))
        if region.s3_url is not None:
            ledgers.append(ObjectBeats("application_data/main", _bucket(region, region.files_bucket)))
        yield Candidate(steps, ledgers, partial(_elect_here, region))


def switch(settings: Settings, one: Failover, plan: SwitchPlan, approved_by: str, confirm: str) -> Switch:
    """Do what was planned, if a person approved it in the plan's words; a region that lives is stopped first.

    Raises:
        HeldError: nobody approved, or it cannot be done now.
        TransientError: a store did not answer; say it again, and it goes on.
    """
    if not plan.refusals and (not approved_by or confirm != plan.phrase):
        sure = "" if plan.is_sure else f" Nothing guards {plan.old}: be sure that its servers are off, and stay so."
        hint = f"Add --approve NAME --confirm {plan.phrase!r}.{sure}"
        raise errors.HeldError("fail over to", one.to, "nobody approved", hint)
    with ExitStack() as until_end:
        candidate = until_end.enter_context(open_candidate(settings, one.policy, one.to, is_planned=plan.is_planned))
        lives = plan.is_planned and not plan.refusals
        incumbent = until_end.enter_context(open_incumbent(settings, one.policy, plan.old, one.to)) if lives else None
        return one.run(plan, candidate, approved_by, datetime.now(UTC), incumbent)


def _promote(database: Postgres, region: RegionSettings, source: str, is_planned: bool) -> None:
    promoter = promoter_of(region, source)
    promote(database, promoter, is_planned=is_planned)
    if role_of(database, promoter)[0] is not Role.PRIMARY:  # the fence of its last time as the primary
        postgres_fence(region, source, database.url).lift(lambda: None)


def _elect_here(region: RegionSettings) -> None:
    if region.redis_url and not elasticache_of(region):
        with closing(RegionRedis(region.redis_url)) as redis:
            redis.learn()
            redis.elect_here()


def _take_over(region: RegionSettings, url: SecretStr, gently: bool) -> None:
    if group := elasticache_of(region):
        group.promote()
        return
    with closing(RegionRedis(url)) as redis:
        redis.learn()
        redis.take_over(gently=gently)


def _bucket(region: RegionSettings, bucket: str) -> S3Objects:
    return S3Objects(region.s3_url or "", bucket, region.s3_access_key, region.s3_secret_key, region.s3_region)
