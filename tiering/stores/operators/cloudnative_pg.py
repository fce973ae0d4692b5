"""A `Cluster` of CloudNativePG as a `PostgresOperator`.

Its own fence shuts the servers down; ours leaves them readable, so that a copy can be seen to have everything.
Source: docs/src/replica_cluster.md and api/v1/cluster_types.go of https://github.com/cloudnative-pg/cloudnative-pg.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

from tiering import errors
from tiering.model.operators import OperatorName
from tiering.stores.operators.kubernetes import Resource

KIND = "postgresql.cnpg.io/v1/clusters"
HEALTHY = "Cluster in healthy state"
_READ_ONLY, _OURS = "default_transaction_read_only", "yes"


class CloudNativePg:
    """One cluster: a primary with its replicas, or a replica cluster that follows another region."""

    streams_log = True

    def __init__(self, name: OperatorName) -> None:
        self._name, self._cluster = name, Resource(name, KIND)

    def why_not(self) -> str:
        """See `Promoter.why_not`."""
        try:
            promotion = self._promotion()
            self._cluster.patch(promotion, dry_run=True)
        except errors.TieringError as exc:
            return f"CloudNativePG: {exc.cause}"
        return "" if promotion else f"{self._name.text} is no replica cluster"

    def promote(self, *, is_planned: bool = False) -> None:
        """See `Promoter.promote`."""
        self._cluster.patch(self._promotion())

    def _promotion(self) -> dict[str, Any]:
        """Say what ends the following, in the one of two notations that the cluster has; nothing if it leads."""
        replica = self._cluster.read()["spec"].get("replica", {"enabled": False})
        if "enabled" in replica:
            return {"spec": {"replica": {"enabled": False}}} if replica["enabled"] else {}
        itself = replica.get("self") or self._name.name
        return {"spec": {"replica": {"primary": itself}}} if replica.get("primary") != itself else {}

    def is_fenced(self) -> bool:
        """See `PostgresOperator.is_fenced`: it shows in how we spell `on`."""
        return bool(self._cluster.read()["spec"].get("postgresql", {}).get("parameters", {}).get(_READ_ONLY) == _OURS)

    def set_fenced(self, is_fenced: bool) -> None:
        """See `PostgresOperator.set_fenced`."""
        self._cluster.patch({"spec": {"postgresql": {"parameters": {_READ_ONLY: _OURS if is_fenced else None}}}})

    def count(self) -> int:
        """Count the replicas: the primary is none."""
        return int(self._cluster.read()["spec"]["instances"]) - 1

    def why_busy(self) -> str:
        """See `Resizer.why_busy`."""
        cluster = self._cluster.read()
        status, wanted = cluster.get("status", {}), cluster["spec"]["instances"]
        if (ready := status.get("readyInstances", 0)) != wanted:
            return f"{ready} instances are ready, and there are to be {wanted}"
        return "" if status.get("phase") == HEALTHY else f"CloudNativePG says: {status.get('phase')}"

    def resize(self, nodes: int) -> None:
        """See `Resizer.resize`."""
        self._cluster.patch({"spec": {"instances": nodes + 1}})

    def measure_readers(self, now: datetime) -> dict[str, float]:
        """See `PostgresOperator.measure_readers`: a pod's processors are those that it requests."""
        spec = self._cluster.read()["spec"]
        resources = spec.get("resources", {})
        processors = resources.get("requests", {}).get("cpu") or resources.get("limits", {}).get("cpu")
        if not processors:
            hint = "Set spec.resources.requests.cpu."
            raise errors.Unsupported("measure", self._name.text, "its pods request no processors", hint)
        role = "replica" if spec["instances"] > 1 else "primary"
        return self._cluster.measure_pods(f"cnpg.io/cluster={self._name.name},cnpg.io/instanceRole={role}", processors)
