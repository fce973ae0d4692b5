"""Resize an Amazon ElastiCache replication group, and promote it if it is part of a Global Datastore.

Tiering resizes the group itself, because ElastiCache's auto scaling only supports targets of 35 to 70%. This code has
not been tested against the real service.

Source: the API reference of Amazon ElastiCache.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, override

from tiering import errors
from tiering.model.operators import OperatorName
from tiering.stores.operators.aws import AwsRequest, AwsService
from tiering.stores.operators.port import Promoter, Resizer

PROMOTE_SECONDS = 60.0
"""How long a failover waits for the cache to accept its promotion, and then to complete it."""


class ElastiCache(Resizer, Promoter):
    """Resizes and promotes one region's ElastiCache replication group, which runs in cluster mode."""

    streams_log = False

    def __init__(self, name: OperatorName) -> None:
        self._name = name
        self._service = AwsService("elasticache", name)

    def is_secondary(self) -> bool:
        """Return whether the group is a secondary in a Global Datastore. Such a group's nodes still claim to be
        masters.
        """
        return _is_secondary(self._describe_group())

    @override
    def promotion_obstacle(self, *, is_planned: bool = False) -> str | None:
        group = self._describe_group()
        if not _datastore_id(group):
            return "the ElastiCache group is not in a Global Datastore"
        return None if group["Status"] == "snapshotting" else _unavailable_reason(group)

    def promote(self, *, is_planned: bool = False) -> None:
        """Promote the group, and wait until ElastiCache reports it as the primary."""
        self._service.send_when_ready(lambda: plan_promotion(self._describe_group(), self._name.place), PROMOTE_SECONDS)
        self._service.wait(
            lambda: "the ElastiCache group is still a secondary" if self.is_secondary() else "", PROMOTE_SECONDS
        )

    def node_count(self) -> int:
        """Count the shards."""
        return len(self._describe_group()["NodeGroups"])

    @override
    def busy_reason(self) -> str:
        group = self._describe_group()
        if not group.get("ClusterEnabled"):
            return "the ElastiCache group's cluster mode is off"
        if _datastore_id(group):
            return "a Global Datastore has the same shards in every region"
        return _unavailable_reason(group) or ""

    @override
    def resize(self, nodes: int) -> None:
        self._service.send(plan_shards(self._describe_group(), nodes))

    def _describe_group(self) -> Any:
        response = self._service.call("describe_replication_groups", ReplicationGroupId=self._name.name)
        if not response["ReplicationGroups"]:
            raise errors.NotFound(
                "inspect",
                self._name.text,
                "ElastiCache has no replication group with this name",
                "Check TIERING_REDIS_OPERATOR.",
            )
        return response["ReplicationGroups"][0]


def plan_shards(group: Mapping[str, Any], shards: int) -> AwsRequest:
    """Build the request that sets the number of shards; the oldest are retained."""
    names = sorted(shard["NodeGroupId"] for shard in group["NodeGroups"])
    retention = {"NodeGroupsToRetain": names[:shards]} if shards < len(names) else {}
    parameters = {"ReplicationGroupId": group["ReplicationGroupId"], "NodeGroupCount": shards, "ApplyImmediately": True}
    return AwsRequest("modify_replication_group_shard_configuration", parameters | retention)


def plan_promotion(group: Mapping[str, Any], region: str) -> AwsRequest | None:
    """Build the request that makes a group the primary of its Global Datastore; None if it is not a secondary."""
    parameters = {"PrimaryRegion": region, "PrimaryReplicationGroupId": group["ReplicationGroupId"]}
    parameters["GlobalReplicationGroupId"] = _datastore_id(group)
    return AwsRequest("failover_global_replication_group", parameters) if _is_secondary(group) else None


def _datastore_id(group: Mapping[str, Any]) -> str:
    return str(group.get("GlobalReplicationGroupInfo", {}).get("GlobalReplicationGroupId", ""))


def _is_secondary(group: Mapping[str, Any]) -> bool:
    role = group.get("GlobalReplicationGroupInfo", {}).get("GlobalReplicationGroupMemberRole", "")
    return str(role).lower() == "secondary"


def _unavailable_reason(group: Mapping[str, Any]) -> str | None:
    return None if group["Status"] == "available" else f"the group's ElastiCache status is {group['Status']}"
