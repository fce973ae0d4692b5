"""Load Tiering's TradingAgents-CN integration, which implements the `Platform` interface.

Tiering's core obtains the integration only through this module.
"""

from __future__ import annotations

from functools import cache
from pkgutil import resolve_name

from tiering.errors import PermanentError
from tiering.hooks.interface import Platform

IMPLEMENTATION = "tiering.tradingagents.hooks:TradingPlatform"


@cache
def load_platform() -> Platform:
    """Import and return the TradingAgents-CN integration, which implements `Platform`. The result is cached.

    Raises:
        PermanentError: The integration is missing, or lacks a method.
    """
    try:
        platform: Platform = resolve_name(IMPLEMENTATION)()
    except (ImportError, AttributeError, TypeError) as exc:
        cause = (
            f"this part of Tiering could not be imported ({exc}), and deletions, erasures, backups and recoveries "
            "need its safety checks"
        )
        hint = "The installation is incomplete. Reinstall Tiering, and restart its processes."
        raise PermanentError("load", IMPLEMENTATION, cause, hint) from exc
    return platform
