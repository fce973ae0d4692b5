"""Patroni, where it runs a region's PostgreSQL: it would undo a promotion that it did not make itself.

Source: https://patroni.readthedocs.io/en/latest/standby_cluster.html and rest_api.html.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import httpx
from pydantic import SecretStr

from tiering import errors

ANSWER_SECONDS = 10.0


class Patroni:
    """The REST API of any member of one cluster: http(s)://user:password@host:8008."""

    streams_log = True

    def __init__(self, url: SecretStr, name: str) -> None:
        self._url, self._name = url, f"Patroni of {name}"

    def why_not(self) -> str:
        """Say what would keep it from promoting the cluster; empty if nothing."""
        try:
            # No cluster has this key: nothing changes, and the login is tried.
            configuration = self._change({"tiering_probe": None})
        except errors.TieringError as exc:
            return f"Patroni: {exc.cause}"
        return "Patroni is paused: patronictl resume" if configuration.get("pause") else ""

    def promote(self, *, is_planned: bool = False) -> None:
        """Tell a standby cluster to follow nobody; its leader takes writes within Patroni's next round."""
        self._change({"standby_cluster": None})

    def _change(self, keys: Mapping[str, object]) -> dict[str, Any]:
        hint = "Check TIERING_*_PATRONI_URL: http://user:password@host:8008."
        try:
            url = httpx.URL(self._url.get_secret_value())
            login = (url.username, url.password) if url.username else None
            # Without the login: the client logs the address of each request.
            address = url.copy_with(userinfo=b"", path="/config")
            answer = httpx.patch(address, json=keys, auth=login, timeout=ANSWER_SECONDS)
            return dict(answer.raise_for_status().json())
        except httpx.HTTPStatusError as exc:
            family = errors.AccessDenied if exc.response.status_code in (401, 403) else errors.StoreUnavailable
            raise family("ask", self._name, f"it answers {exc.response.reason_phrase}", hint) from None
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as exc:
            raise errors.StoreUnavailable("ask", self._name, f"no answer ({type(exc).__name__})", hint) from None
