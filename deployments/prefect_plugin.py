"""A Prefect plugin that lets the user's `prefect` command reach a local Prefect server despite an HTTP proxy.

Setting `no_proxy` in `.env` would not work, because the `prefect` command reads only Prefect's own settings from that
file.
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
