"""A client for AWS services, using the default credential chain: environment variables, a profile or a role."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError

from tiering import errors
from tiering.model.operators import OperatorName
from tiering.stores.activity import record_store_call
from tiering.stores.objects.connection import create_session
from tiering.stores.objects.errors import translate_error

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0
STALL_SECONDS = 600.0
_CONFIG = Config(connect_timeout=5, read_timeout=10, retries={"mode": "standard", "total_max_attempts": 2})
_HINT = "For the required settings and permissions, see docs/reference/servers.md#operators-and-aws."
_BUSY_CODES = re.compile(r"Invalid(?!VPC)\w+State(Fault)?")
"""The codes, all with HTTP status 400, of a resource that is busy with another change."""


@dataclass(frozen=True, slots=True)
class AwsRequest:
    """An operation by its boto3 name, its parameters, and the region to send it to (default: the resource's)."""

    operation: str
    parameters: dict[str, Any]
    region: str = ""


class AwsService:
    """A client that calls one AWS service, such as RDS, on behalf of one resource, such as a cluster."""

    def __init__(self, service: str, name: OperatorName) -> None:
        self._service = service
        self._name = name
        self._clients: dict[str, Any] = {}

    def call(self, operation: str, **parameters: Any) -> Any:
        """Call an operation in the resource's region."""
        return self.send(AwsRequest(operation, parameters))

    def send(self, request: AwsRequest) -> Any:
        """Send a request and return the response, with all pages merged.

        Raises:
            CommitConflict: the resource is busy, and has not accepted the request.
        """
        try:
            client = self._client(request.region or self._name.place)
            if client.can_paginate(request.operation):
                return client.get_paginator(request.operation).paginate(**request.parameters).build_full_result()
            return getattr(client, request.operation)(**request.parameters)
        except ResponseParserError as exc:  # such as a proxy's error page
            raise errors.StoreUnavailable(
                request.operation, self._name.text, "the response from AWS is malformed", "Try again."
            ) from exc
        except (ClientError, BotoCoreError) as exc:
            error = translate_error(exc, request.operation, self._name.text)
            if isinstance(exc, ClientError) and _BUSY_CODES.fullmatch(exc.response.get("Error", {}).get("Code", "")):
                hint = "Another change is in progress. Try again when it has finished."
                raise errors.CommitConflict(request.operation, self._name.text, error.cause, hint) from exc
            raise type(error)(request.operation, self._name.text, error.cause, _HINT) from exc

    def send_when_ready(self, plan: Callable[[], AwsRequest | None], seconds: float = STALL_SECONDS) -> None:
        """Send the request that `plan` builds, retrying while the resource is busy.

        `plan` is called before each attempt, and returns None if the request is no longer needed.
        """
        started_at = time.monotonic()
        while request := plan():
            try:
                self.send(request)
                return
            except errors.CommitConflict:
                if time.monotonic() - started_at > seconds:
                    raise
            time.sleep(POLL_SECONDS)

    def wait(self, pending_reason: Callable[[], str], seconds: float = STALL_SECONDS) -> None:
        """Poll until `pending_reason` returns an empty string. Raise StoreUnavailable if it stays the same for
        `seconds`.
        """
        last_reason = ""
        changed_at = time.monotonic()
        while reason := pending_reason():
            if reason != last_reason:
                last_reason = reason
                changed_at = time.monotonic()
                record_store_call()
            elif time.monotonic() - changed_at > seconds:
                raise errors.StoreUnavailable(
                    "wait for", self._name.text, reason, "To continue waiting, run the command again."
                )
            time.sleep(POLL_SECONDS)

    def _client(self, region: str) -> Any:
        if region not in self._clients:
            self._clients[region] = create_session().create_client(self._service, region, config=_CONFIG)
        return self._clients[region]


def denial_reason(name: OperatorName, action: str, resource: str) -> str | None:
    """Return a message if IAM's policy simulator clearly denies the caller an action, and None otherwise.

    The simulator is used because RDS has no dry run.
    """
    try:
        iam = AwsService("iam", name)
        caller = AwsService("sts", name).call("get_caller_identity")["Arn"]
        if ":assumed-role/" in caller:
            caller = iam.call("get_role", RoleName=caller.split("/")[1])["Role"]["Arn"]
        request = {"PolicySourceArn": caller, "ActionNames": [action], "ResourceArns": [resource]}
        results = iam.call("simulate_principal_policy", **request)["EvaluationResults"]
    except errors.TieringError as exc:
        log.warning("the permission %s was not checked: %s", action, exc)
        return None
    is_denied = any(
        result["EvalDecision"] != "allowed" and not result.get("MissingContextValues") for result in results
    )
    return f"{caller} lacks the permission {action}" if is_denied else None
