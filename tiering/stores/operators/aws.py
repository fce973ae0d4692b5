"""A client for AWS services, using the default credential chain: environment variables, a profile or a role."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tiering import errors
from tiering.model.operators import OperatorName
from tiering.stores.activity import note_call
from tiering.stores.objects.errors import translate

POLL_SECONDS, STALL_SECONDS = 2.0, 600.0
_CONFIG = Config(connect_timeout=5, read_timeout=10, retries={"mode": "standard", "total_max_attempts": 2})
_HINT = "docs/guides/operators.md lists the required settings and permissions."


@dataclass(frozen=True, slots=True)
class Request:
    """An operation by its boto3 name, its parameters, and the region to send it to (default: the resource's)."""

    operation: str
    parameters: dict[str, Any]
    region: str = ""


class AwsService:
    """The client of one service for one resource."""

    def __init__(self, service: str, name: OperatorName) -> None:
        self._service, self._name = service, name
        self._clients: dict[str, Any] = {}

    def call(self, operation: str, **parameters: Any) -> Any:
        """Call an operation in the resource's region."""
        return self.send(Request(operation, parameters))

    def send(self, request: Request) -> Any:
        """Send a request and return the response, with all pages merged."""
        try:
            client = self._client(request.region or self._name.place)
            if client.can_paginate(request.operation):
                return client.get_paginator(request.operation).paginate(**request.parameters).build_full_result()
            return getattr(client, request.operation)(**request.parameters)
        except (ClientError, BotoCoreError) as exc:
            ours = translate(exc, request.operation, self._name.text)
            raise type(ours)(request.operation, self._name.text, ours.cause, _HINT) from exc

    def wait(self, why_not_yet: Callable[[], str]) -> None:
        """Poll until `why_not_yet` returns no reason. Raises StoreUnavailable if the reason stops changing."""
        before, since = "", time.monotonic()
        while reason := why_not_yet():
            if reason != before:
                before, since = reason, time.monotonic()
                note_call()
            elif time.monotonic() - since > STALL_SECONDS:
                raise errors.StoreUnavailable("wait for", self._name.text, reason, "Run this again to resume.")
            time.sleep(POLL_SECONDS)

    def _client(self, region: str) -> Any:
        if region not in self._clients:
            session = botocore.session.get_session()
            self._clients[region] = session.create_client(self._service, region, config=_CONFIG)
        return self._clients[region]
