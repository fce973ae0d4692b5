"""A cluster of Aurora PostgreSQL as a `PostgresOperator`; between regions, as a member of a global database.

Source: the API reference of Amazon RDS, and "Using switchover or failover in Amazon Aurora Global Database".
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from tiering import errors
from tiering.model.operators import OperatorName, parse_operator
from tiering.stores.operators.aws import AwsService, Request

FENCED = "tiering-fenced"
"""A tag of the cluster: one that a person made read-only lacks it, and is left so."""

MEASURED_WITHIN = timedelta(minutes=5)
_READ_ONLY = {"ParameterName": "default_transaction_read_only", "ApplyMethod": "immediate"}
_LAST_TO_BE_PROMOTED = 15
_SERVING = ("available", "backing-up", "storage-optimization")


class Aurora:
    """One region's cluster. Only readers that were added here are ever deleted: `<cluster>-tiering-<number>`."""

    streams_log = False

    def __init__(self, name: OperatorName) -> None:
        self._name, self._ours = name, f"{name.name}-tiering-"
        self._rds, self._cloudwatch = AwsService("rds", name), AwsService("cloudwatch", name)

    def why_not(self) -> str:
        """See `Promoter.why_not`; it has to be possible to fence it afterwards, too."""
        try:
            self._own_parameter_group()
            database = self._global_database()
        except errors.TieringError as exc:
            return f"Aurora: {exc.cause}"
        if _writer_of(database) == self._name.text:
            return "Aurora has it as the primary: the URL leads to a reader"
        return "" if database["Status"] == "available" else f"the global database is {database['Status']}"

    def promote(self, *, is_planned: bool = False) -> None:
        """See `Promoter.promote`; returns when Aurora has this cluster as the writer."""
        if request := plan_promotion(self._global_database(), self._name.text, is_planned):
            self._rds.send(request)

        def why_not_yet() -> str:
            database = self._global_database()
            is_done = _writer_of(database) == self._name.text
            return "" if is_done else f"it still follows; the global database is {database['Status']}"

        self._rds.wait(why_not_yet)

    def is_fenced(self) -> bool:
        """See `PostgresOperator.is_fenced`."""
        return any(tag["Key"] == FENCED for tag in self._cluster().get("TagList", ()))

    def set_fenced(self, is_fenced: bool) -> None:
        """See `PostgresOperator.set_fenced`. The tag comes first and goes last, so that either may be cut off."""
        group = self._own_parameter_group()
        if is_fenced:
            self._rds.ask("add_tags_to_resource", ResourceName=self._name.text, Tags=[{"Key": FENCED, "Value": "yes"}])
        setting = _READ_ONLY | {"ParameterValue": str(int(is_fenced))}
        self._rds.ask("modify_db_cluster_parameter_group", DBClusterParameterGroupName=group, Parameters=[setting])
        if not is_fenced:
            self._rds.ask("remove_tags_from_resource", ResourceName=self._name.text, TagKeys=[FENCED])

    def count(self) -> int:
        """Count the readers."""
        return len(self._readers())

    def why_busy(self) -> str:
        """See `Resizer.why_busy`."""
        states = {name: instance["DBInstanceStatus"] for name, instance in self._instances().items()}
        return "; ".join(f"{name} is {state}" for name, state in states.items() if state not in _SERVING)

    def resize(self, nodes: int) -> None:
        """See `Resizer.resize`.

        Raises:
            HeldError: readers would have to go that somebody else made; none is deleted.
        """
        readers = self._readers()
        if nodes > len(readers):
            self._add(nodes - len(readers))
            return
        ours = [name for name in readers if name.startswith(self._ours)]
        if nodes < (others := len(readers) - len(ours)):
            cause, hint = f"{others} of its readers were not added here", f"Delete them, or set min_nodes to {others}."
            raise errors.HeldError("scale", self._name.text, cause, hint)
        for name in ours[nodes - others :]:
            self._rds.ask("delete_db_instance", DBInstanceIdentifier=name)

    def _add(self, count: int) -> None:
        instances = self._instances()
        if not instances:
            raise errors.HeldError("scale", self._name.text, "it has no instance to be a model", "Add the first one.")
        readers = self._readers()
        model = instances[min(instances, key=readers.__contains__)]  # the writer, where there is one
        free = (name for number in itertools.count(1) if (name := f"{self._ours}{number}") not in instances)
        for name in itertools.islice(free, count):
            self._rds.ask(
                "create_db_instance",
                DBInstanceIdentifier=name,
                PromotionTier=_LAST_TO_BE_PROMOTED,
                DBParameterGroupName=model["DBParameterGroups"][0]["DBParameterGroupName"],
                **{key: model[key] for key in ("DBClusterIdentifier", "DBInstanceClass", "Engine")},
                PubliclyAccessible=model.get("PubliclyAccessible", False),
            )

    def measure_readers(self, now: datetime) -> dict[str, float]:
        """See `PostgresOperator.measure_readers`: by the newest minute that CloudWatch has of each."""
        shares = {}
        for name in self._readers() or self._instances():
            minutes = self._cloudwatch.ask(
                "get_metric_statistics",
                Namespace="AWS/RDS",
                MetricName="CPUUtilization",
                Dimensions=[{"Name": "DBInstanceIdentifier", "Value": name}],
                StartTime=now - MEASURED_WITHIN,
                EndTime=now,
                Period=60,
                Statistics=["Average"],
            )["Datapoints"]
            if minutes:
                shares[name] = max(minutes, key=lambda minute: minute["Timestamp"])["Average"] / 100
        return shares

    def _cluster(self) -> Any:
        return self._rds.ask("describe_db_clusters", DBClusterIdentifier=self._name.name)["DBClusters"][0]

    def _readers(self) -> list[str]:
        members = self._cluster()["DBClusterMembers"]
        return sorted(member["DBInstanceIdentifier"] for member in members if not member["IsClusterWriter"])

    def _instances(self) -> dict[str, Any]:
        answer = self._rds.ask(
            "describe_db_instances", Filters=[{"Name": "db-cluster-id", "Values": [self._name.name]}]
        )
        return {instance["DBInstanceIdentifier"]: instance for instance in answer["DBInstances"]}

    def _own_parameter_group(self) -> str:
        """Name the cluster's parameter group; refuse one through which others would be fenced too."""
        group = str(self._cluster()["DBClusterParameterGroup"])
        clusters = self._rds.ask("describe_db_clusters")["DBClusters"]
        if group.startswith("default.") or sum(one["DBClusterParameterGroup"] == group for one in clusters) > 1:
            cause = f"its parameter group {group} is not its own"
            raise errors.Unsupported("fence", self._name.text, cause, "Give the cluster a copy of that group.")
        return group

    def _global_database(self) -> Any:
        for database in self._rds.ask("describe_global_clusters")["GlobalClusters"]:
            if any(member["DBClusterArn"] == self._name.text for member in database["GlobalClusterMembers"]):
                return database
        raise errors.NotFound("promote", self._name.text, "it is in no global database", "Add it to one.")


def plan_promotion(database: Mapping[str, Any], cluster_arn: str, is_planned: bool) -> Request | None:
    """Choose what makes a cluster the writer of its global database; None: it is, or is about to be.

    A switchover waits until the copy has everything, and is asked of the old region; a failover, of the new one.
    """
    writer = _writer_of(database)
    if cluster_arn in (writer, database.get("FailoverState", {}).get("ToDbClusterArn")):
        return None
    names = {"GlobalClusterIdentifier": database["GlobalClusterIdentifier"], "TargetDbClusterIdentifier": cluster_arn}
    if is_planned:
        return Request("switchover_global_cluster", names, parse_operator(writer or cluster_arn).place)
    return Request("failover_global_cluster", names | {"AllowDataLoss": True})


def _writer_of(database: Mapping[str, Any]) -> str:
    return next((str(member["DBClusterArn"]) for member in database["GlobalClusterMembers"] if member["IsWriter"]), "")
