"""Promote, resize and block writes to an Amazon Aurora PostgreSQL cluster, through the RDS API.

For failover between regions, the cluster must be in an Aurora Global Database. This code has not been tested against
the real service.

Source: the API reference of Amazon RDS, and "Using switchover or failover in Amazon Aurora Global Database".
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, override

from tiering import errors
from tiering.model.operators import OperatorName, parse_operator
from tiering.model.text import plural
from tiering.stores.operators.aws import AwsRequest, AwsService, denial_reason
from tiering.stores.operators.port import NotPromoted, PostgresOperator, not_promoted_on

FENCE_TAG = "tiering-fenced"
"""The cluster tag which shows that Tiering, and not an administrator, made the cluster read-only."""

FENCE_SECONDS = 45.0
METRICS_WINDOW = timedelta(minutes=5)
_READ_ONLY = {"ParameterName": "default_transaction_read_only", "ApplyMethod": "immediate"}
_LAST_TO_BE_PROMOTED = 15
_SERVING_STATES = ("available", "backing-up", "storage-optimization")


class Aurora(PostgresOperator):
    """Promotes, blocks writes to, and resizes one region's Aurora cluster.

    It deletes only the readers that it created, which are named `<cluster>-tiering-<number>`.
    """

    streams_log = False

    def __init__(self, name: OperatorName) -> None:
        self._name = name
        self._ours = f"{name.name}-tiering-"
        self._rds = AwsService("rds", name)
        self._cloudwatch = AwsService("cloudwatch", name)

    def promotion_obstacle(self, *, is_planned: bool = False) -> str | None:
        """Return why the Aurora cluster cannot be promoted, or could not later be made read-only. Return None if it
        can.
        """
        try:
            self._own_parameter_group()
            database = self._global_database()
            version = self._describe_cluster()["EngineVersion"]
        except errors.TieringError as exc:
            return f"Aurora: {exc.cause}"
        if _writer_arn(database) == self._name.text:
            return "Aurora reports this cluster as the primary, but the URL points to a reader"
        if database["Status"] != "available":
            return f"the global database is {database['Status']}"
        if version != database.get("EngineVersion", version):
            return (
                f"the cluster runs version {version}, but the global database runs {database['EngineVersion']}: "
                "finish the upgrade"
            )
        if not is_planned:  # a lost primary synchronizes nothing, and IAM may be lost with it
            return None
        member = next(entry for entry in database["GlobalClusterMembers"] if entry["DBClusterArn"] == self._name.text)
        if (status := member.get("SynchronizationStatus", "connected")) != "connected":
            return f"the cluster's synchronization status is {status}"
        return denial_reason(self._name, "rds:SwitchoverGlobalCluster", database["GlobalClusterArn"])

    def promote(self, *, is_planned: bool = False) -> None:
        """Promote the cluster, and wait until Aurora reports it as the writer."""

        def plan_request() -> AwsRequest | None:
            self._rds.wait(lambda: "a switchover is being cancelled" if _is_cancelling(self._global_database()) else "")
            return plan_promotion(self._global_database(), self._name.text, is_planned)

        def pending_reason() -> str:
            database = self._global_database()
            if _writer_arn(database) == self._name.text:
                return ""
            if _is_cancelling(database):
                raise NotPromoted(
                    "promote",
                    self._name.text,
                    "Aurora has cancelled the promotion",
                    "To find the reason, read the cluster's events in the RDS console.",
                )
            return f"the cluster is still a secondary; the global database is {database['Status']}"

        with not_promoted_on(errors.PermanentError, errors.CommitConflict):
            self._rds.send_when_ready(plan_request)
        self._rds.wait(pending_reason)

    @override
    def fencing_obstacle(self) -> str | None:
        try:
            group = f"{self._name.text.partition(':cluster:')[0]}:cluster-pg:{self._own_parameter_group()}"
        except errors.PermanentError as exc:
            return f"Aurora: {exc.cause}"
        permissions = dict.fromkeys(("AddTagsToResource", "RemoveTagsFromResource"), self._name.text)
        permissions["ModifyDBClusterParameterGroup"] = group
        denials = [denial_reason(self._name, f"rds:{action}", arn) for action, arn in permissions.items()]
        return "; ".join(filter(None, denials)) or None

    @override
    def is_fenced(self) -> bool:
        return any(tag["Key"] == FENCE_TAG for tag in self._describe_cluster().get("TagList", ()))

    def set_fenced(self, is_fenced: bool) -> None:
        """Make the Aurora cluster read-only (fence it), or writable again.

        A tag marks the change as Tiering's. The tag is added first and removed last, so an interruption is harmless.
        """
        group = {"DBClusterParameterGroupName": self._own_parameter_group()}
        setting = _READ_ONLY | {"ParameterValue": str(int(is_fenced))}

        def plan_request() -> AwsRequest | None:  # a switchover and the guards all request the same change at once
            parameters = self._rds.call("describe_db_cluster_parameters", **group, Source="user")["Parameters"]
            values = {parameter["ParameterName"]: parameter.get("ParameterValue") for parameter in parameters}
            if values.get(setting["ParameterName"]) == setting["ParameterValue"]:
                return None
            return AwsRequest("modify_db_cluster_parameter_group", {**group, "Parameters": [setting]})

        if is_fenced:
            tag = {"ResourceName": self._name.text, "Tags": [{"Key": FENCE_TAG, "Value": "yes"}]}
            self._rds.send_when_ready(lambda: AwsRequest("add_tags_to_resource", tag), FENCE_SECONDS)
            self._rds.send_when_ready(plan_request, FENCE_SECONDS)
            return
        if request := plan_request():
            self._rds.send(request)  # without waiting: the caller must confirm the lease before each attempt
        self._rds.call("remove_tags_from_resource", ResourceName=self._name.text, TagKeys=[FENCE_TAG])

    def node_count(self) -> int:
        """Return the number of reader instances in the Aurora cluster."""
        return len(self._readers())

    @override
    def busy_reason(self) -> str:
        states = {name: instance["DBInstanceStatus"] for name, instance in self._instances().items()}
        return "; ".join(f"{name} is {state}" for name, state in states.items() if state not in _SERVING_STATES)

    def resize(self, nodes: int) -> None:
        """Add or delete Aurora reader instances until there are `nodes` of them.

        Raises:
            HeldError: Readers that Tiering did not create would have to be deleted. Nothing is deleted in that case.
        """
        readers = self._readers()
        if nodes > len(readers):
            self._add_readers(nodes - len(readers))
            return
        own_readers = [name for name in readers if name.startswith(self._ours)]
        if nodes < (foreign_count := len(readers) - len(own_readers)):
            cause = (
                f"the Aurora cluster has {plural(foreign_count, 'reader')} that Tiering did not create and will not "
                "delete"
            )
            raise errors.HeldError(
                "scale", self._name.text, cause, f"Delete those readers yourself, or set min_nodes to {foreign_count}."
            )
        for name in own_readers[nodes - foreign_count :]:
            self._rds.call("delete_db_instance", DBInstanceIdentifier=name)

    def _add_readers(self, count: int) -> None:
        instances = self._instances()
        if not instances:
            raise errors.HeldError(
                "scale",
                self._name.text,
                "the Aurora cluster has no instance whose settings a new reader could copy",
                "Add the first instance to the cluster yourself.",
            )
        readers = self._readers()
        template = instances[min(instances, key=readers.__contains__)]  # the writer, if there is one
        free_names = (name for number in itertools.count(1) if (name := f"{self._ours}{number}") not in instances)
        for name in itertools.islice(free_names, count):
            self._rds.call(
                "create_db_instance",
                DBInstanceIdentifier=name,
                PromotionTier=_LAST_TO_BE_PROMOTED,
                DBParameterGroupName=template["DBParameterGroups"][0]["DBParameterGroupName"],
                **{key: template[key] for key in ("DBClusterIdentifier", "DBInstanceClass", "Engine")},
                PubliclyAccessible=template.get("PubliclyAccessible", False),
            )

    def measure_readers(self, now: datetime) -> dict[str, float]:
        """Return each reader's CPU utilization in the latest minute that CloudWatch has."""
        shares = {}
        for name in self._readers() or self._instances():
            minutes = self._cloudwatch.call(
                "get_metric_statistics",
                Namespace="AWS/RDS",
                MetricName="CPUUtilization",
                Dimensions=[{"Name": "DBInstanceIdentifier", "Value": name}],
                StartTime=now - METRICS_WINDOW,
                EndTime=now,
                Period=60,
                Statistics=["Average"],
            )["Datapoints"]
            if minutes:
                shares[name] = max(minutes, key=lambda minute: minute["Timestamp"])["Average"] / 100
        return shares

    @override
    def measure_primary(self, now: datetime) -> dict[str, float]:
        """Return an empty dict, so that the writer's load never triggers scaling.

        Tiering reads only from the writer, so a busy writer would otherwise cause idle readers to be added up to the
        limit.
        """
        return {}

    def _describe_cluster(self) -> Any:
        return self._rds.call("describe_db_clusters", DBClusterIdentifier=self._name.name)["DBClusters"][0]

    def _readers(self) -> list[str]:
        members = self._describe_cluster()["DBClusterMembers"]
        return sorted(member["DBInstanceIdentifier"] for member in members if not member["IsClusterWriter"])

    def _instances(self) -> dict[str, Any]:
        response = self._rds.call(
            "describe_db_instances", Filters=[{"Name": "db-cluster-id", "Values": [self._name.name]}]
        )
        return {instance["DBInstanceIdentifier"]: instance for instance in response["DBInstances"]}

    def _own_parameter_group(self) -> str:
        """Return the name of the Aurora cluster's parameter group.

        Raise Unsupported if the group is shared, because making it read-only would block writes on other clusters too.
        """
        group = str(self._describe_cluster()["DBClusterParameterGroup"])
        clusters = self._rds.call("describe_db_clusters")["DBClusters"]
        if group.startswith("default.") or sum(cluster["DBClusterParameterGroup"] == group for cluster in clusters) > 1:
            cause = (
                f"the cluster's parameter group {group} is shared, so a change would also block writes on other "
                "clusters"
            )
            raise errors.Unsupported(
                "fence", self._name.text, cause, "Give the cluster its own copy of that parameter group."
            )
        return group

    def _global_database(self) -> Any:
        for database in self._rds.call("describe_global_clusters")["GlobalClusters"]:
            if any(member["DBClusterArn"] == self._name.text for member in database["GlobalClusterMembers"]):
                return database
        raise errors.NotFound(
            "promote",
            self._name.text,
            "the Aurora cluster is not in a global database",
            "Add the cluster to an Aurora global database.",
        )


def plan_promotion(database: Mapping[str, Any], cluster_arn: str, is_planned: bool) -> AwsRequest | None:
    """Build the request that makes a cluster the writer; None if it already is, or is being promoted.

    A switchover waits for replication to catch up and is sent to the old region. A failover is sent to the new one.
    """
    writer = _writer_arn(database)
    is_next = database.get("FailoverState", {}).get("ToDbClusterArn") == cluster_arn and not _is_cancelling(database)
    if is_next or cluster_arn == writer:
        return None
    names = {"GlobalClusterIdentifier": database["GlobalClusterIdentifier"], "TargetDbClusterIdentifier": cluster_arn}
    if is_planned:
        return AwsRequest("switchover_global_cluster", names, parse_operator(writer or cluster_arn).place)
    return AwsRequest("failover_global_cluster", names | {"AllowDataLoss": True})


def _is_cancelling(database: Mapping[str, Any]) -> bool:
    return bool(database.get("FailoverState", {}).get("Status") == "cancelling")


def _writer_arn(database: Mapping[str, Any]) -> str:
    return next((str(member["DBClusterArn"]) for member in database["GlobalClusterMembers"] if member["IsWriter"]), "")
