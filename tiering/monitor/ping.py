"""Request TIERING_PING_URL while all is well, so that a service elsewhere notices when the requests stop."""

from __future__ import annotations

import urllib.request
from http.client import HTTPException
from urllib.error import HTTPError

from pydantic import SecretStr

from tiering.config.proxies import exempt_own_servers

ANSWER_SECONDS = 10.0


def send_ping(url: SecretStr) -> str:
    """Send a GET request. Return what went wrong, without the URL, which is a secret; or else an empty string."""
    if not url.get_secret_value().startswith(("http://", "https://")):
        return "TIERING_PING_URL must begin with http:// or https://"
    try:
        exempt_own_servers(url.get_secret_value())
        urllib.request.urlopen(url.get_secret_value(), timeout=ANSWER_SECONDS).close()
    except HTTPError as exc:
        exc.close()
        return f"TIERING_PING_URL responded with HTTP {exc.code}"
    except (OSError, HTTPException, ValueError) as exc:
        return f"TIERING_PING_URL is unreachable: {type(exc).__name__}"
    return ""
