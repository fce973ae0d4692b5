"""Ask whether a monitor still looks at the stores: it cannot tell by itself that it is gone."""

from __future__ import annotations

import re
import time
import urllib.request
from base64 import b64encode
from http.client import HTTPException
from urllib.error import HTTPError

from pydantic import SecretStr

LATE_SECONDS = 120.0
ANSWER_SECONDS = 30.0
_LOOKED_AT = re.compile(r"^tiering_looked_at_seconds (\S+)$", re.MULTILINE)


def trouble_of(url: str, login: SecretStr | None) -> str:
    """Say what is wrong with the monitor at an address; empty: nothing."""
    asked = urllib.request.Request(f"{url.rstrip('/')}/metrics")
    if login:
        asked.add_header("Authorization", f"Basic {b64encode(login.get_secret_value().encode()).decode()}")
    try:
        with urllib.request.urlopen(asked, timeout=ANSWER_SECONDS) as answer:
            told = _LOOKED_AT.search(answer.read().decode())
    except HTTPError as exc:
        return f"the monitor refuses to answer: {exc.code}"
    except (OSError, HTTPException, ValueError) as exc:
        return f"the monitor does not answer: {type(exc).__name__}"
    silent_for = time.time() - float(told[1]) if told else LATE_SECONDS + 1
    return f"the monitor has not looked at the stores for {silent_for:.0f} s" if silent_for > LATE_SECONDS else ""
