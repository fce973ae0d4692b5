"""A replication group of ElastiCache as a `Resizer`, and as a `Promoter` where it is part of a Global Datastore.

Source: the API reference of Amazon ElastiCache. Its own scaling aims at 35 to 70 % only.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tiering import errors
from tiering.model.operators import OperatorName
from tiering.stores.operators.aws import AwsService, Request


class ElastiCache:
    """One region's replication group, in cluster mode."""

    streams_log = False

    def __init__(self, name: OperatorName) -> None:
        self._name, self._service = name, AwsService("elasticache", name)

    def is_copy(self) -> bool:
        """Tell whether it follows another region; its nodes call themselves masters all the same."""
        return _is_copy(self._group())

    def why_not(self) -> str:
        """See `Promoter.why_not`."""
        group = self._group()
        return _why_unavailable(group) if _datastore_of(group) else "it is in no Global Datastore"

    def promote(self, *, is_planned: bool = False) -> None:
        """See `Promoter.promote`; returns when ElastiCache has this group as the primary."""

        def why_not_asked_yet() -> str:  # an earlier run may have asked already
            group = self._group()
            return _why_unavailable(group) if _is_copy(group) else ""

        self._service.wait(why_not_asked_yet)
        if request := plan_promotion(self._group(), self._name.place):
            self._service.send(request)
            self._service.wait(lambda: "it still follows" if self.is_copy() else "")

    def count(self) -> int:
        """Count the shards."""
        return len(self._group()["NodeGroups"])

    def why_busy(self) -> str:
        """See `Resizer.why_busy`."""
        group = self._group()
        if not group.get("ClusterEnabled"):
            return "its cluster mode is off"
        return (
            "a Global Datastore has the same shards in every region"
            if _datastore_of(group)
            else _why_unavailable(group)
        )

    def resize(self, nodes: int) -> None:
        """See `Resizer.resize`."""
        self._service.send(plan_shards(self._group(), nodes))

    def _group(self) -> Any:
        answer = self._service.ask("describe_replication_groups", ReplicationGroupId=self._name.name)
        if not answer["ReplicationGroups"]:
            raise errors.NotFound("look at", self._name.text, "no such group", "Check TIERING_REDIS_OPERATOR.")
        return answer["ReplicationGroups"][0]


def plan_shards(group: Mapping[str, Any], shards: int) -> Request:
    """Word the request for a number of shards; the oldest stay."""
    names = sorted(shard["NodeGroupId"] for shard in group["NodeGroups"])
    staying = {"NodeGroupsToRetain": names[:shards]} if shards < len(names) else {}
    wanted = {"ReplicationGroupId": group["ReplicationGroupId"], "NodeGroupCount": shards, "ApplyImmediately": True}
    return Request("modify_replication_group_shard_configuration", wanted | staying)


def plan_promotion(group: Mapping[str, Any], region: str) -> Request | None:
    """Word the request that makes a group the primary of its Global Datastore; None: it follows nobody."""
    wanted = {"PrimaryRegion": region, "PrimaryReplicationGroupId": group["ReplicationGroupId"]}
    wanted["GlobalReplicationGroupId"] = _datastore_of(group)
    return Request("failover_global_replication_group", wanted) if _is_copy(group) else None


def _datastore_of(group: Mapping[str, Any]) -> str:
    return str(group.get("GlobalReplicationGroupInfo", {}).get("GlobalReplicationGroupId", ""))


def _is_copy(group: Mapping[str, Any]) -> bool:
    role = group.get("GlobalReplicationGroupInfo", {}).get("GlobalReplicationGroupMemberRole", "")
    return str(role).lower() == "secondary"


def _why_unavailable(group: Mapping[str, Any]) -> str:
    return "" if group["Status"] == "available" else f"ElastiCache says that it is {group['Status']}"
