"""List a region's database servers, and choose how to promote each one and how to block its writes (fence it).

Tiering does this either directly, or through the management software (the operator) that the settings name, such as
Patroni or CloudNativePG.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from pydantic import SecretStr

from tiering import errors
from tiering.backup import addresses_of, servers_of
from tiering.model.operators import OperatorKind, parse_operator
from tiering.regions.stores.fence import ManualFence, OperatedFence, PostgresFence, RedisFence, WriteFence
from tiering.regions.stores.mongo import RegionMembers
from tiering.settings import RegionSettings
from tiering.stores.mongo.server.connection import url_addresses
from tiering.stores.operators.elasticache import ElastiCache
from tiering.stores.operators.opening import open_postgres_operator
from tiering.stores.operators.patroni import open_patroni
from tiering.stores.operators.port import PostgresOperator, Promoter, not_promoted_on


def postgres_servers(region: RegionSettings) -> dict[str, SecretStr]:
    """Return the URL of each PostgreSQL server of a region, by source name."""
    return servers_of(region.hot_pg_url, region.warm_pg_url, addresses_of)


def mongo_servers(region: RegionSettings) -> dict[str, SecretStr]:
    """Return the URL of each MongoDB replica set of a region, by source name."""
    return servers_of(region.hot_mongo_url, region.warm_mongo_url, url_addresses)


def manual_stores(region: RegionSettings) -> tuple[str, ...]:
    """Return the names of a region's databases that a person promotes."""
    servers = {"postgresql": postgres_servers(region), "mongodb": mongo_servers(region)}
    return tuple(f"{kind}/{source}" for kind in servers if kind in region.manual_promotion for source in servers[kind])


def open_promoter(region: RegionSettings, source: str) -> Promoter | None:
    """Open the management software, such as Patroni, through which a PostgreSQL server must be promoted.

    Return None if Tiering promotes the server directly.
    """
    try:
        promoter: Promoter | None = open_patroni(region, source) or _open_operator(region, source)
    except errors.SettingsError as exc:
        promoter = _OutOfReach(exc)
    if "postgresql" in region.manual_promotion:
        return _ManualPromoter(not promoter or promoter.streams_log)
    return promoter


@dataclass
class _ManualPromoter(Promoter):
    """A promotion by a person, for which the failover waits. Tiering's role then needs no privilege to promote."""

    streams_log: bool

    def promotion_obstacle(self, *, is_planned: bool = False) -> str | None:
        return None

    def promote(self, *, is_planned: bool = False) -> None:
        """Do nothing: the person has already promoted the server."""


@dataclass
class _OutOfReach(Promoter):
    """Stands in for database management software that this process is not configured to reach.

    It makes a promotion fail with the settings error, but still lets status checks run.
    """

    error: errors.SettingsError
    streams_log: bool = True

    def promotion_obstacle(self, *, is_planned: bool = False) -> str | None:
        return str(self.error)

    def promote(self, *, is_planned: bool = False) -> None:
        with not_promoted_on(errors.SettingsError):
            raise self.error


def postgres_fence(region: RegionSettings, source: str, url: SecretStr) -> WriteFence:
    """Return the object that blocks and allows writes on one of a region's PostgreSQL servers."""
    name = f"postgresql/{source}"
    operator = _open_operator(region, source)
    if operator:
        return OperatedFence(name, url, operator)
    return ManualFence(name, url) if name in manual_stores(region) else PostgresFence(name, url)


def database_fences(region: RegionSettings) -> list[WriteFence]:
    """Return the objects that block and allow writes on a region's PostgreSQL and MongoDB servers.

    A MongoDB replica set that is promoted manually needs none, because its provider demotes the old primary.
    """
    fences = [postgres_fence(region, source, url) for source, url in postgres_servers(region).items()]
    if "mongodb" not in region.manual_promotion:
        fences += [RegionMembers(url, f"mongodb/{source}") for source, url in mongo_servers(region).items()]
    return fences


def open_fences(regions: Mapping[str, RegionSettings], name: str) -> list[WriteFence]:
    """Return the objects that block and allow writes on a region's databases, followed by the one for Redis."""
    region = regions[name]
    is_shared = any(peer.redis_url for other, peer in regions.items() if other != name)
    return database_fences(region) + ([redis_fence(region, region.redis_url, is_shared)] if region.redis_url else [])


def redis_fence(region: RegionSettings, url: SecretStr, is_shared: bool = True) -> WriteFence:
    """Return the object that blocks and allows writes on a region's Redis.

    `is_shared` means that another region has Redis too.
    """
    if group := open_elasticache(region):
        return RedisFence("redis/main", url, group.is_secondary)
    return RedisFence("redis/main", url, is_shared=is_shared)


def open_elasticache(region: RegionSettings) -> ElastiCache | None:
    """Open a region's member of an ElastiCache Global Datastore; None if the regions share one Redis Cluster."""
    name = parse_operator(region.redis_operator) if region.redis_operator else None
    return ElastiCache(name) if name and name.kind is OperatorKind.ELASTICACHE else None


def _open_operator(region: RegionSettings, source: str) -> PostgresOperator | None:
    text = region.warm_pg_operator if source == "warm" else region.hot_pg_operator
    if not text:
        return None
    name = parse_operator(text)
    if name.kind is OperatorKind.CLOUDNATIVE_PG and not name.context:
        cause = "the name has no Kubernetes context, so another region would resolve this name to its own cluster"
        raise errors.SettingsError(
            "reach", text, cause, "Append @CONTEXT to the name, where CONTEXT is the cluster's context in KUBECONFIG."
        )
    return open_postgres_operator(text)
