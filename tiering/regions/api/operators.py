"""Say who promotes and fences a region's stores: we, or the operator that its settings name."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import SecretStr

from tiering import errors
from tiering.model.operators import OperatorKind, parse_operator
from tiering.regions.stores.fence import Fence, OperatedFence, PostgresFence, RedisFence
from tiering.regions.stores.patroni import Patroni
from tiering.settings import RegionSettings
from tiering.stores.operators.elasticache import ElastiCache
from tiering.stores.operators.opening import open_postgres_operator
from tiering.stores.operators.port import PostgresOperator, Promoter


def promoter_of(region: RegionSettings, source: str) -> Promoter | None:
    """Open who has to promote one of a region's PostgreSQL servers; None: it is told itself."""
    url = region.warm_patroni_url if source == "warm" else region.hot_patroni_url
    try:
        return Patroni(url, f"postgresql/{source}") if url else _operator_of(region, source)
    except errors.SettingsError as exc:
        return _OutOfReach(exc)


@dataclass
class _OutOfReach:
    """An operator that this process cannot ask: a reason against promoting, and none against looking at the server."""

    error: errors.SettingsError
    streams_log: bool = True

    def why_not(self) -> str:
        return str(self.error)

    def promote(self, *, is_planned: bool = False) -> None:
        raise self.error


def postgres_fence(region: RegionSettings, source: str, url: SecretStr) -> Fence:
    """Open the fence of one of a region's PostgreSQL servers."""
    name, operator = f"postgresql/{source}", _operator_of(region, source)
    return OperatedFence(name, url, operator) if operator else PostgresFence(name, url)


def redis_fence(region: RegionSettings, url: SecretStr, is_copied: bool = True) -> Fence:
    """Open the fence of a region's Redis. `is_copied`: another region has one, too."""
    if group := elasticache_of(region):
        return RedisFence("redis/main", url, group.is_copy)
    return RedisFence("redis/main", url, is_shared=is_copied)


def elasticache_of(region: RegionSettings) -> ElastiCache | None:
    """Open a region's part of a Global Datastore; None: its Redis nodes are members of one cluster with the others."""
    name = parse_operator(region.redis_operator) if region.redis_operator else None
    return ElastiCache(name) if name and name.kind is OperatorKind.ELASTICACHE else None


def _operator_of(region: RegionSettings, source: str) -> PostgresOperator | None:
    text = region.warm_pg_operator if source == "warm" else region.hot_pg_operator
    if not text:
        return None
    name = parse_operator(text)
    if name.kind is OperatorKind.CLOUDNATIVE_PG and not name.context:
        cause = "read in another region, this name would lead to that region's cluster"
        raise errors.SettingsError("reach", text, cause, "End it with @ and its context in KUBECONFIG.")
    return open_postgres_operator(text)
