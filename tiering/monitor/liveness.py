"""Check that the monitor service is still polling.

The check runs in another process, because a monitor that has stopped cannot report its own failure.
"""

from __future__ import annotations

import re
import time
import urllib.request
from base64 import b64encode
from http.client import HTTPException
from urllib.error import HTTPError

from pydantic import SecretStr

from tiering.config.proxies import exempt_own_servers
from tiering.process.waiting import wait_while

LATE_SECONDS = 120.0
ANSWER_SECONDS = 30.0
START_SECONDS = 60.0
_POLLED_AT = re.compile(r"^tiering_looked_at_seconds (\S+)$", re.MULTILINE)


def wait_for_monitor(url: str, login: SecretStr | None, seconds: float = START_SECONDS) -> str:
    """Retry `check_monitor` for up to `seconds`, and return the remaining problem, or "".

    The monitor may still be starting, because overdue flow runs start at the same time as the monitor.
    """
    return wait_while(lambda: check_monitor(url, login), seconds, 1.0)


def check_monitor(url: str, login: SecretStr | None) -> str:
    """Return what is wrong with the monitor at a URL; empty if it is healthy."""
    exempt_own_servers(url)
    request = urllib.request.Request(f"{url.rstrip('/')}/metrics")
    if login:
        request.add_header("Authorization", f"Basic {b64encode(login.get_secret_value().encode()).decode()}")
    try:
        with urllib.request.urlopen(request, timeout=ANSWER_SECONDS) as response:
            polled_at = _POLLED_AT.search(response.read().decode())
    except HTTPError as exc:
        return f"the monitor responded with HTTP {exc.code}"
    except (OSError, HTTPException, ValueError) as exc:
        return f"the monitor is unreachable: {type(exc).__name__}"
    age = time.time() - float(polled_at[1]) if polled_at else LATE_SECONDS + 1
    return f"the monitor has not polled the stores for {age:.0f} s" if age > LATE_SECONDS else ""
