"""Promotion through Patroni, which would undo a promotion that it did not perform itself."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import httpx
from pydantic import SecretStr
from typing_extensions import override

from tiering import errors
from tiering.stores.operators.port import Promoter

ANSWER_SECONDS = 10.0


class Patroni(Promoter):
    """The REST API of any member of a cluster: http(s)://user:password@host:8008.

    Source: https://patroni.readthedocs.io/en/latest/standby_cluster.html and rest_api.html.
    """

    streams_log = True

    def __init__(self, url: SecretStr, name: str) -> None:
        self._url, self._name = url, f"Patroni of {name}"

    @override
    def why_not(self) -> str:
        try:
            # No cluster has this key, so the request changes nothing and only tests the credentials.
            configuration = self._change({"tiering_probe": None})
        except errors.TieringError as exc:
            return f"Patroni: {exc.cause}"
        return "Patroni is paused: patronictl resume" if configuration.get("pause") else ""

    def promote(self, *, is_planned: bool = False) -> None:
        """Remove the standby configuration; the leader accepts writes after Patroni's next cycle."""
        self._change({"standby_cluster": None})

    def _change(self, keys: Mapping[str, object]) -> dict[str, Any]:
        hint = "Check TIERING_*_PATRONI_URL: http://user:password@host:8008."
        try:
            url = httpx.URL(self._url.get_secret_value())
            login = (url.username, url.password) if url.username else None
            # Strip the credentials, because httpx logs the URL of each request.
            address = url.copy_with(userinfo=b"", path="/config")
            answer = httpx.patch(address, json=keys, auth=login, timeout=ANSWER_SECONDS)
            return dict(answer.raise_for_status().json())
        except httpx.HTTPStatusError as exc:
            family = errors.AccessDenied if exc.response.status_code in (401, 403) else errors.StoreUnavailable
            raise family("call", self._name, f"it responded {exc.response.reason_phrase}", hint) from None
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as exc:
            raise errors.StoreUnavailable("call", self._name, f"no response ({type(exc).__name__})", hint) from None
