"""Make connections to local and cluster-internal servers bypass the HTTP proxy that is set in the environment.

httpx, botocore, urllib and websockets would otherwise send even loopback traffic to the proxy. This module sets
`no_proxy`, because all of them obey that variable, even inside Prefect and in child processes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit

LOOPBACK = ("localhost", "127.0.0.1", "::1")
_PROXY = re.compile(r"(https?|all|wss?|socks)_proxy", re.IGNORECASE)
_INTERNAL_DOMAINS = (".localhost", ".svc", ".cluster.local", ".tiering-stores")


def own_host(url: str) -> str:
    """Return a URL's host if it is this machine or a Docker Compose or Kubernetes service, or else an empty string."""
    try:
        host = urlsplit(url).hostname or ""
    except ValueError:  # the URL's client reports it
        return ""
    try:
        is_own = ip_address(host).is_loopback or ip_address(host).is_unspecified
    except ValueError:
        is_own = "." not in host or host.endswith(_INTERNAL_DOMAINS)
    return host if is_own else ""


def proxy_exemptions(environment: Mapping[str, str], urls: Iterable[str]) -> dict[str, str]:
    """Return the environment variables to set so that localhost and the local hosts in `urls` bypass the proxy."""
    proxies = {name: environment[name] for name in environment if _PROXY.fullmatch(name) and environment[name]}
    if not proxies:
        return {}

    # httpx opens no client, for any host, with GNOME's socks://, or with an IPv6 range or brackets in no_proxy.
    values = {name: re.sub(r"^socks://", "socks5://", url) for name, url in proxies.items()}
    listed = re.split(r"[,\s]+", f"{environment.get('no_proxy', '')},{environment.get('NO_PROXY', '')}")
    hosts = [re.sub(r"^\[(.*)\].*", r"\1", host) for host in listed if not re.search(r":.*:.*/\d+$", host)]

    hosts += [*LOOPBACK, *map(own_host, urls)]
    # Most clients take an asterisk as a wildcard only if it stands alone.
    exempt = "*" if "*" in hosts else ",".join(dict.fromkeys(filter(None, hosts)))
    values |= {"no_proxy": exempt, "NO_PROXY": exempt}
    return {name: value for name, value in values.items() if environment.get(name) != value}


def exempt_own_servers(*urls: str) -> None:
    """Set `no_proxy` in this process's environment, so that local hosts among `urls` bypass the HTTP proxy.

    Localhost and a local Prefect server are included. Call this before creating an HTTP client.
    """
    os.environ.update(proxy_exemptions(os.environ, [*urls, os.environ.get("PREFECT_API_URL", "")]))


def is_loopback(host: str) -> bool:
    """Return whether connections to a host stay on this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
