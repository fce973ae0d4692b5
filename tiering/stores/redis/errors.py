"""Connect to Redis and translate the driver's exceptions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from inspect import signature
from typing import Any

from pydantic import SecretStr
from redis import Redis, RedisCluster, SSLConnection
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
from tiering.stores.hints import SERVER_DOWN_HINT
from tiering.stores.redis.tls import EXCLUDED_CHECKS
from tiering.stores.redis.urls import parse_redis_url, url_of_node


def connect_redis(url: SecretStr, seconds: float = 5.0, **options: Any) -> Any:
    """Connect to a cluster through any node, or to a standalone server. See `connect_node` for options and errors."""
    seed = _find_seed(url, seconds)
    node = _create_client(Redis, seed, seconds, options)
    try:
        node.execute_command("CLUSTER SLOTS")
    except ResponseError as exc:
        if isinstance(exc, NoPermissionError) and _is_cluster_node(node):
            node.close()
            raise  # a scan of this node alone would miss keys
        return node
    node.close()
    return _create_client(RedisCluster, seed, seconds, options)


def connect_node(url: SecretStr, seconds: float = 10.0, **options: Any) -> Any:
    """Create a client for one server, or the first seed node that responds, with a timeout of `seconds`.

    It does not retry by default, because a retry would hide a server that restarted during an operation.

    Raises:
        SettingsError: the URL is malformed.
    """
    return _create_client(Redis, _find_seed(url, seconds), seconds, options)


def _find_seed(url: SecretStr, seconds: float) -> SecretStr:
    """Return the URL of the first node listed in `url` that responds. If only one is listed, it is not contacted."""
    seeds = [url_of_node(url, host, port) for host, port in parse_redis_url(url).seeds]
    if len(seeds) == 1:
        return seeds[0]
    failures = []
    for seed in seeds:
        try:
            with closing(_create_client(Redis, seed, seconds, {})) as node:
                if _is_cluster_node(node):
                    return seed
        except RedisError as exc:
            failures.append(exc)
        else:
            cause = "the URL lists several nodes, but they are not a cluster"
            raise errors.SettingsError(
                "read settings", "TIERING_REDIS_URL", cause, "List only the Redis primary in the URL."
            )
    raise next((exc for exc in failures if isinstance(exc, AuthenticationError)), failures[0])


def _is_cluster_node(node: Any) -> bool:
    reply = node.execute_command("HELLO")  # no ACL rule can forbid it
    values = reply.values() if isinstance(reply, dict) else reply
    return "cluster" in values or b"cluster" in values


def tls_options(url: SecretStr) -> dict[str, Any]:
    """Return the arguments with which redis-py accepts the same certificates as `tls_context`."""
    name = "ssl_exclude_verify_flags"  # an application's older redis-py may lack it
    if parse_redis_url(url).is_tls and name in signature(SSLConnection).parameters:
        return {name: [EXCLUDED_CHECKS]}
    return {}


def _create_client(kind: Any, url: SecretStr, seconds: float, options: dict[str, Any]) -> Any:
    timeouts = {"socket_timeout": seconds, "socket_connect_timeout": seconds}
    defaults = {"decode_responses": True, "retry": Retry(NoBackoff(), 0)}
    try:
        return kind.from_url(url.get_secret_value(), **(timeouts | defaults | tls_options(url) | options))
    except ValueError:  # its message may quote the URL with the password
        hint = "Write the URL as redis://:password@host:port/0."
        raise errors.SettingsError("read settings", "TIERING_REDIS_URL", "the URL is malformed", hint) from None


@contextmanager
def map_redis_errors(operation: str, subject: str) -> Iterator[None]:
    """Translate the driver's exceptions into `tiering.errors`."""
    try:
        yield
    except (AuthenticationError, NoPermissionError) as exc:
        hint = "Check the password in TIERING_REDIS_URL and the user's ACL rules (docs/optional/client.md)."
        is_login = isinstance(exc, AuthenticationError)
        summary = "Redis rejected the user name or password." if is_login else "The Redis user lacks a privilege."
        raise errors.AccessDenied(operation, subject, str(exc), hint).with_summary(summary) from exc
    except (RedisError, RedisClusterException, OSError) as exc:
        cause = " ".join(str(exc).split()) or type(exc).__name__
        error = errors.StoreUnavailable(operation, subject, cause, SERVER_DOWN_HINT)
        raise error.with_summary("Cannot connect to Redis." if " connecting to " in cause else "") from exc
