"""A Prefect plugin, with which the user's `prefect` command reaches a local server despite a proxy variable.

That command takes only Prefect's own settings from `.env`, so a `no_proxy` there would have no effect.
"""

from __future__ import annotations

from prefect.plugins import HookContext, register_hook

from tiering.config.proxies import exempt_own_servers


@register_hook
def setup_environment(*, ctx: HookContext) -> None:
    """Exempt the local Prefect server from the HTTP proxy. Prefect calls this on import, if PREFECT_PLUGINS_ENABLED is
    set.
    """
    exempt_own_servers(ctx.api_url or "")
