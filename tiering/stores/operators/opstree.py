"""A `RedisCluster` of Opstree's operator as a `Resizer`. The operator empties a master before it ends its pod.

Source: api/rediscluster/v1beta2 of https://github.com/OT-CONTAINER-KIT/redis-operator.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tiering.model.operators import OperatorName
from tiering.stores.operators.kubernetes import Resource

KIND = "redis.redis.opstreelabs.in/v1beta2/redisclusters"
_MASTERS, _REPLICAS = "redisLeader", "redisFollower"


class OpstreeRedis:
    """One cluster; each master keeps the number of replicas that it has."""

    def __init__(self, name: OperatorName) -> None:
        self._cluster = Resource(name, KIND)

    def count(self) -> int:
        """Count the masters."""
        return _pods(self._cluster.read()["spec"], _MASTERS)

    def why_busy(self) -> str:
        """See `Resizer.why_busy`."""
        cluster = self._cluster.read()
        status, wanted = cluster.get("status", {}), _pods(cluster["spec"], _MASTERS)
        if (ready := status.get("readyLeaderReplicas", 0)) != wanted:
            return f"{ready} masters are ready, and there are to be {wanted}"
        return "" if status.get("state") == "Ready" else f"its operator says: {status.get('reason')}"

    def resize(self, nodes: int) -> None:
        """See `Resizer.resize`."""
        spec = self._cluster.read()["spec"]
        wanted = {_MASTERS: nodes, _REPLICAS: round(nodes * _pods(spec, _REPLICAS) / _pods(spec, _MASTERS))}
        apart = {
            role: {"replicas": pods}
            for role, pods in wanted.items()
            if pods != nodes or "replicas" in spec.get(role, {})
        }
        self._cluster.patch({"spec": {"clusterSize": nodes, **apart}})


def _pods(spec: Mapping[str, Any], role: str) -> int:
    """Count the pods of a role: a number of its own wins over the cluster's size."""
    return int(spec.get(role, {}).get("replicas", spec["clusterSize"]))
