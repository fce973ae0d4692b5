"""Requests to a service of AWS, with the keys that its own tools would find: variables, a profile, a role."""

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
from tiering.stores.objects.errors import translate

AGAIN_SECONDS, STILL_SECONDS = 2.0, 600.0
_PATIENCE = Config(connect_timeout=5, read_timeout=10, retries={"mode": "standard", "total_max_attempts": 2})
_HINT = "docs/guides/operators.md names the settings and the rights that it needs."


@dataclass(frozen=True, slots=True)
class Request:
    """An operation as boto3 names it, its parameters, and the region that is asked; empty: that of the resource."""

    operation: str
    parameters: dict[str, Any]
    region: str = ""


class AwsService:
    """One service, asked about one resource."""

    def __init__(self, service: str, name: OperatorName) -> None:
        self._service, self._name = service, name
        self._clients: dict[str, Any] = {}

    def ask(self, operation: str, **parameters: Any) -> Any:
        """Ask in the resource's region."""
        return self.send(Request(operation, parameters))

    def send(self, request: Request) -> Any:
        """Send a request; return the answer, all its pages as one."""
        try:
            client = self._client(request.region or self._name.place)
            if client.can_paginate(request.operation):
                return client.get_paginator(request.operation).paginate(**request.parameters).build_full_result()
            return getattr(client, request.operation)(**request.parameters)
        except (ClientError, BotoCoreError) as exc:
            ours = translate(exc, request.operation, self._name.text)
            raise type(ours)(request.operation, self._name.text, ours.cause, _HINT) from exc

    def wait(self, why_not_yet: Callable[[], str]) -> None:
        """Wait until nothing is left to wait for, as long as the reason changes now and then."""
        before, since = "", time.monotonic()
        while reason := why_not_yet():
            if reason != before:
                before, since = reason, time.monotonic()
            elif time.monotonic() - since > STILL_SECONDS:
                raise errors.StoreUnavailable("wait for", self._name.text, reason, "Run this again: it goes on.")
            time.sleep(AGAIN_SECONDS)

    def _client(self, region: str) -> Any:
        if region not in self._clients:
            session = botocore.session.get_session()
            self._clients[region] = session.create_client(self._service, region, config=_PATIENCE)
        return self._clients[region]
