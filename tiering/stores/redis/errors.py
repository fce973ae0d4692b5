"""Connect to Redis and translate the driver's exceptions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from pydantic import SecretStr
from redis import Redis, RedisCluster
from redis.backoff import NoBackoff
from redis.exceptions import (
    AuthenticationError,
    NoPermissionError,
    RedisClusterException,
    RedisError,
    ResponseError,
)
from redis.retry import Retry

from tiering import errors


def connect_redis(url: SecretStr, seconds: float = 5.0, **options: Any) -> Any:
    """Connect to a cluster through any node, or to a standalone server. See `connect_node` for options and errors."""
    node = connect_node(url, seconds, **options)
    try:
        node.execute_command("CLUSTER SLOTS")
    except ResponseError:
        return node
    node.close()
    return _create_client(RedisCluster, url, seconds, options)


def connect_node(url: SecretStr, seconds: float = 10.0, **options: Any) -> Any:
    """Create a client for one server, with a timeout of `seconds`.

    It does not retry by default, because a retry would hide a server that restarted during an operation.

    Raises:
        SettingsError: the URL is malformed.
    """
    return _create_client(Redis, url, seconds, options)


def _create_client(kind: Any, url: SecretStr, seconds: float, options: dict[str, Any]) -> Any:
    timeouts = {"socket_timeout": seconds, "socket_connect_timeout": seconds}
    defaults = {"decode_responses": True, "retry": Retry(NoBackoff(), 0)}
    try:
        return kind.from_url(url.get_secret_value(), **(timeouts | defaults | options))
    except ValueError:  # its message may quote the URL with the password
        hint = "Write redis://:password@host:port/0."
        raise errors.SettingsError("read settings", "TIERING_REDIS_URL", "malformed", hint) from None


@contextmanager
def map_redis_errors(operation: str, subject: str) -> Iterator[None]:
    """Translate the driver's exceptions into `tiering.errors`."""
    try:
        yield
    except (AuthenticationError, NoPermissionError) as exc:
        hint = "Check the password in TIERING_REDIS_URL and the user's ACL rules."
        raise errors.AccessDenied(operation, subject, str(exc), hint) from exc
    except (RedisError, RedisClusterException, OSError) as exc:
        cause = " ".join(str(exc).split()) or type(exc).__name__
        raise errors.StoreUnavailable(operation, subject, cause, "Check Redis with `tiering stack status`.") from exc
