"""Promote PostgreSQL servers and declare replication slots through Patroni's REST API.

Direct changes would not last: Patroni undoes promotions that it did not perform, and drops slots that it does not know.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, override

import httpx
from pydantic import SecretStr

from tiering import errors
from tiering.config.proxies import exempt_own_servers
from tiering.settings import RegionSettings, Settings
from tiering.stores.operators.port import Promoter, not_promoted_on

TIMEOUT_SECONDS = 10.0


class Patroni(Promoter):
    """A client for Patroni's REST API on any member of a cluster, with a URL like http(s)://user:password@host:8008.

    Source: https://patroni.readthedocs.io/en/latest/standby_cluster.html and rest_api.html.
    """

    streams_log = True

    def __init__(self, url: SecretStr, name: str) -> None:
        self._url = url
        self._name = f"Patroni of {name}"

    @override
    def promotion_obstacle(self, *, is_planned: bool = False) -> str | None:
        try:
            # No cluster has this key, so the request changes nothing and only tests the credentials.
            configuration = self._configuration({"tiering_probe": None})
        except errors.TieringError as exc:
            return f"Patroni: {exc.cause}"
        return "Patroni is paused; run `patronictl resume`" if configuration.get("pause") else None

    def promote(self, *, is_planned: bool = False) -> None:
        """Remove the standby configuration; the leader accepts writes after Patroni's next cycle."""
        with not_promoted_on(errors.AccessDenied):
            self._configuration({"standby_cluster": None})

    def keeps_slot(self, slot: str) -> bool:
        """Return whether a slot is permanent, so that it survives a restart and exists on the next leader."""
        configuration = self._configuration()
        return slot in (configuration.get("slots") or {}) and configuration.get("postgresql", {}).get("use_slots", True)

    def set_slot(self, slot: str, *, is_kept: bool) -> None:
        """Declare a permanent physical slot, or remove the declaration. Other slots are not affected."""
        if is_kept != (slot in (self._configuration().get("slots") or {})):
            self._configuration({"slots": {slot: {"type": "physical"} if is_kept else None}})

    def _configuration(self, keys: Mapping[str, object] | None = None) -> dict[str, Any]:
        """Return the dynamic configuration, after patching it with `keys`."""
        hint = "Check TIERING_*_PATRONI_URL: http://user:password@host:8008."
        try:
            url = httpx.URL(self._url.get_secret_value())
            login = (url.username, url.password) if url.username else None
            # Strip the credentials, because httpx logs the URL of each request.
            address = url.copy_with(userinfo=b"", path="/config")
            exempt_own_servers(str(address))
            response = httpx.request(
                "PATCH" if keys else "GET", address, json=keys, auth=login, timeout=TIMEOUT_SECONDS
            )
            return dict(response.raise_for_status().json())
        except httpx.HTTPStatusError as exc:
            family = errors.AccessDenied if exc.response.status_code in (401, 403) else errors.StoreUnavailable
            raise family("call", self._name, f"the Patroni API responded {exc.response.reason_phrase}", hint) from None
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as exc:
            raise errors.StoreUnavailable(
                "call", self._name, f"there was no response from the Patroni API ({type(exc).__name__})", hint
            ) from None


def open_patroni(settings: Settings | RegionSettings, source: str) -> Patroni | None:
    """Return a Patroni client for the "hot" or "warm" PostgreSQL server, or None if no Patroni URL is configured."""
    url = settings.warm_patroni_url if source == "warm" else settings.hot_patroni_url
    return Patroni(url, f"postgresql/{source}") if url else None
