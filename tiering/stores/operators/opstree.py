"""Resize a Redis Cluster that is managed by Opstree's Kubernetes operator.

The autoscaler never removes nodes from such a cluster, because the operator deletes a master's pod even if the master's
hash slots were not moved. This code has not been tested with the real operator.

Source: api/rediscluster/v1beta2 of https://github.com/OT-CONTAINER-KIT/redis-operator.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, override

from tiering.model.operators import OperatorName
from tiering.stores.operators.kubernetes import CustomResource
from tiering.stores.operators.port import Resizer

KIND = "redis.redis.opstreelabs.in/v1beta2/redisclusters"
_MASTERS = "redisLeader"
_REPLICAS = "redisFollower"


class OpstreeRedis(Resizer):
    """Resizes one `RedisCluster` resource, keeping the number of replicas per master."""

    def __init__(self, name: OperatorName) -> None:
        self._cluster = CustomResource(name, KIND)

    def node_count(self) -> int:
        """Count the masters."""
        return _count_pods(self._cluster.read()["spec"], _MASTERS)

    @override
    def busy_reason(self) -> str:
        cluster = self._cluster.read()
        status = cluster.get("status", {})
        desired_pods = _count_pods(cluster["spec"], _MASTERS)
        if (ready_count := status.get("readyLeaderReplicas", 0)) != desired_pods:
            return f"{ready_count} of {desired_pods} masters are ready"
        return "" if status.get("state") == "Ready" else f"the Redis operator reports: {status.get('reason')}"

    @override
    def resize(self, nodes: int) -> None:
        spec = self._cluster.read()["spec"]
        desired_pods = {
            _MASTERS: nodes,
            _REPLICAS: round(nodes * _count_pods(spec, _REPLICAS) / _count_pods(spec, _MASTERS)),
        }
        overrides = {
            role: {"replicas": pods}
            for role, pods in desired_pods.items()
            if pods != nodes or "replicas" in spec.get(role, {})
        }
        self._cluster.patch({"spec": {"clusterSize": nodes, **overrides}})


def _count_pods(spec: Mapping[str, Any], role: str) -> int:
    """Return the desired number of master or replica pods: the role's `replicas` if set, and otherwise
    `clusterSize`.
    """
    return int(spec.get(role, {}).get("replicas", spec["clusterSize"]))
