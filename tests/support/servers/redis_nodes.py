"""Connections to single nodes of a Redis Cluster."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from pydantic import SecretStr
from redis import Redis


@contextlib.contextmanager
def node(url: SecretStr, port: int) -> Iterator[Redis]:
    with Redis(port=port, password=password_in(url), socket_timeout=5, decode_responses=True) as connection:
        connection.set_response_callback("CLUSTER NODES", str)
        yield connection


def password_in(url: SecretStr) -> str:
    return url.get_secret_value().split("@")[0].rpartition(":")[2]
