"""Promote, resize and block writes to a PostgreSQL cluster that the CloudNativePG Kubernetes operator manages.

CloudNativePG's own fencing shuts the servers down. Tiering makes them read-only instead, so that it can verify that a
replica has caught up.

Source: docs/src/replica_cluster.md and api/v1/cluster_types.go of https://github.com/cloudnative-pg/cloudnative-pg.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, override

from tiering import errors
from tiering.model.operators import OperatorName
from tiering.stores.operators.kubernetes import CustomResource
from tiering.stores.operators.port import PostgresOperator, not_promoted_on

KIND = "postgresql.cnpg.io/v1/clusters"
HEALTHY = "Cluster in healthy state"
_READ_ONLY = "default_transaction_read_only"
_FENCE_VALUE = "yes"


class CloudNativePg(PostgresOperator):
    """Controls one CloudNativePG cluster: a primary with its replicas, or a replica cluster of another region."""

    streams_log = restarts = may_scale_in = True

    def __init__(self, name: OperatorName) -> None:
        self._name = name
        self._cluster = CustomResource(name, KIND)

    @override
    def promotion_obstacle(self, *, is_planned: bool = False) -> str | None:
        try:
            promotion = self._promotion_patch()
            self._cluster.patch(promotion, dry_run=True)
        except errors.TieringError as exc:
            return f"CloudNativePG: {exc.cause}"
        return None if promotion else f"{self._name.text} is not a replica cluster"

    @override
    def promote(self, *, is_planned: bool = False) -> None:
        with not_promoted_on(errors.TieringError):
            promotion = self._promotion_patch()
        with not_promoted_on(errors.PermanentError):
            self._cluster.patch(promotion)

    def _promotion_patch(self) -> dict[str, Any]:
        """Return the patch that promotes the cluster, or an empty dict if the cluster is already the primary.

        The patch sets `replica.enabled` or `replica.primary`, whichever the cluster uses.
        """
        replica = self._cluster.read()["spec"].get("replica", {"enabled": False})
        if "enabled" in replica:
            return {"spec": {"replica": {"enabled": False}}} if replica["enabled"] else {}
        own_name = replica.get("self") or self._name.name
        return {"spec": {"replica": {"primary": own_name}}} if replica.get("primary") != own_name else {}

    @override
    def fencing_obstacle(self) -> str | None:
        try:
            self._cluster.patch(_fencing_patch(True), dry_run=True)
        except errors.PermanentError as exc:
            return f"CloudNativePG: {exc.cause}"
        return None

    @override
    def is_fenced(self) -> bool:
        return bool(
            self._cluster.read()["spec"].get("postgresql", {}).get("parameters", {}).get(_READ_ONLY) == _FENCE_VALUE
        )

    @override
    def set_fenced(self, is_fenced: bool) -> None:
        self._cluster.patch(_fencing_patch(is_fenced))

    def node_count(self) -> int:
        """Count the replicas, excluding the primary."""
        return int(self._cluster.read()["spec"]["instances"]) - 1

    @override
    def busy_reason(self) -> str:
        cluster = self._cluster.read()
        status = cluster.get("status", {})
        desired_count = cluster["spec"]["instances"]
        if (ready_count := status.get("readyInstances", 0)) != desired_count:
            return f"{ready_count} of {desired_count} instances are ready"
        return "" if status.get("phase") == HEALTHY else f"CloudNativePG reports: {status.get('phase')}"

    @override
    def resize(self, nodes: int) -> None:
        self._cluster.patch({"spec": {"instances": nodes + 1}})

    def measure_readers(self, now: datetime) -> dict[str, float]:
        """Return each replica's CPU usage relative to its pod's CPU request."""
        return self._measure_role("replica" if self._cluster.read()["spec"]["instances"] > 1 else "primary")

    @override
    def measure_primary(self, now: datetime) -> dict[str, float]:
        """Return the primary's CPU usage relative to its pod's CPU request."""
        return self._measure_role("primary")

    def _measure_role(self, role: str) -> dict[str, float]:
        resources = self._cluster.read()["spec"].get("resources", {})
        cpus = resources.get("requests", {}).get("cpu") or resources.get("limits", {}).get("cpu")
        if not cpus:
            hint = "Set spec.resources.requests.cpu in the CloudNativePG cluster."
            raise errors.Unsupported(
                "measure",
                self._name.text,
                "the cluster's pods have no CPU request, so their CPU usage cannot be computed as a percentage",
                hint,
            )
        return self._cluster.measure_pods(f"cnpg.io/cluster={self._name.name},cnpg.io/instanceRole={role}", cpus)


def _fencing_patch(is_fenced: bool) -> dict[str, Any]:
    return {"spec": {"postgresql": {"parameters": {_READ_ONLY: _FENCE_VALUE if is_fenced else None}}}}
