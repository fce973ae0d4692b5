"""Create the client for the Kubernetes operator or AWS service that a setting names.

The Kubernetes library is imported only when it is needed.
"""

from __future__ import annotations

from importlib.util import find_spec

from tiering import errors
from tiering.model.operators import OperatorKind, OperatorName, parse_operator
from tiering.stores.operators.aurora import Aurora
from tiering.stores.operators.elasticache import ElastiCache
from tiering.stores.operators.port import PostgresOperator, Resizer


def open_postgres_operator(text: str) -> PostgresOperator:
    """Return a client for the Aurora or CloudNativePG cluster that the setting `text` names."""
    name = parse_operator(text)
    if name.kind is OperatorKind.AURORA:
        return Aurora(name)
    _require_client(name)
    from tiering.stores.operators.cloudnative_pg import CloudNativePg

    return CloudNativePg(name)


def open_redis_operator(text: str) -> Resizer:
    """Return a client for the Redis cluster that the setting `text` names, on ElastiCache or Opstree's operator."""
    name = parse_operator(text)
    if name.kind is OperatorKind.ELASTICACHE:
        return ElastiCache(name)
    _require_client(name)
    from tiering.stores.operators.opstree import OpstreeRedis

    return OpstreeRedis(name)


def _require_client(name: OperatorName) -> None:
    if find_spec("kubernetes") is None:
        hint = (
            "Install Tiering with the Python extra `operators`. For the container image, add `operators` to the "
            "build argument EXTRAS."
        )
        raise errors.SettingsError("reach", name.text, "the Kubernetes client is not installed", hint)
