"""Read and patch a Kubernetes custom resource. This needs the Kubernetes client from the Python extra `operators`."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any

from kubernetes import client, config
from kubernetes.utils.quantity import parse_quantity
from urllib3.exceptions import HTTPError

from tiering import errors
from tiering.model.operators import OperatorName

TIMEOUT_SECONDS = 10
_REFUSALS: dict[int, tuple[type[errors.TieringError], str]] = {
    HTTPStatus.UNAUTHORIZED: (errors.AccessDenied, "Check the credentials of this context in KUBECONFIG."),
    HTTPStatus.FORBIDDEN: (
        errors.AccessDenied,
        "Grant the permissions that are listed in infra/kubernetes/stores/rights.yaml.",
    ),
    HTTPStatus.NOT_FOUND: (errors.NotFound, "Check namespace and name in TIERING_*_OPERATOR."),
    HTTPStatus.UNPROCESSABLE_ENTITY: (
        errors.PermanentError,
        "Kubernetes rejected the request as invalid. Nothing was changed.",
    ),
}


class CustomResource:
    """A client for one Kubernetes custom resource, identified by its name and its `group/version/plural`.

    If the name specifies no context, the in-cluster configuration is used. The current context of kubectl is never
    used, because it could point to any cluster.
    """

    def __init__(self, name: OperatorName, kind: str) -> None:
        group, version, plural = kind.split("/")
        self._name = name
        self._path = (group, version, name.place, plural, name.name)
        self._login = client.Configuration()
        self._login.retries = 0
        try:
            if name.context:
                config.load_kube_config(context=name.context, client_configuration=self._login, persist_config=False)
            else:
                config.load_incluster_config(self._login)
        except config.ConfigException as exc:
            hint = (
                "If Tiering does not run in a pod with a service account, append @CONTEXT to the name in "
                "TIERING_*_OPERATOR. CONTEXT is a context in your KUBECONFIG."
            )
            raise errors.SettingsError("reach", name.text, str(exc), hint) from None

    def read(self) -> dict[str, Any]:
        """Return the whole resource."""
        return self._call("read", client.CustomObjectsApi.get_namespaced_custom_object, *self._path)

    def patch(self, keys: Mapping[str, object], *, dry_run: bool = False) -> None:
        """Apply a merge patch; None removes a key. A dry run checks permissions, schema and admission webhooks."""
        request = client.CustomObjectsApi.patch_namespaced_custom_object
        self._call("change", request, *self._path, keys, dry_run="All" if dry_run else None)

    def measure_pods(self, labels: str, cpus: str | int) -> dict[str, float]:
        """Return the CPU usage of each pod with these labels, as a fraction of `cpus`."""
        request = client.CustomObjectsApi.list_namespaced_custom_object
        path = ("metrics.k8s.io", "v1beta1")
        try:
            pods = self._call("measure", request, *path, self._name.place, "pods", label_selector=labels)["items"]
        except errors.NotFound:
            cause = "the Kubernetes cluster provides no pod metrics"
            hint = "Install metrics-server."
            raise errors.Unsupported("measure", self._name.text, cause, hint) from None
        loads = {}
        for pod in pods:
            used_cpus = sum(parse_quantity(container["usage"]["cpu"]) for container in pod["containers"])
            loads[pod["metadata"]["name"]] = float(used_cpus / parse_quantity(cpus))
        return loads

    def _call(
        self, operation: str, request: Callable[..., Any], *arguments: object, **options: object
    ) -> dict[str, Any]:
        try:
            with client.ApiClient(self._login) as connection:
                api = client.CustomObjectsApi(connection)
                return dict(request(api, *arguments, **options, _request_timeout=TIMEOUT_SECONDS))
        except client.ApiException as exc:
            family, hint = _REFUSALS.get(exc.status, (errors.StoreUnavailable, "Try again."))
            raise family(operation, self._name.text, _error_message(exc), hint) from None
        except HTTPError as exc:
            cause = f"there was no response from {self._login.host} ({type(exc).__name__})"
            raise errors.StoreUnavailable(
                operation, self._name.text, cause, "Check that the Kubernetes API server is reachable, and try again."
            ) from None


def _error_message(refusal: Any) -> str:
    try:
        return str(json.loads(refusal.body)["message"])
    except ValueError, KeyError, TypeError:
        return str(refusal.reason)
