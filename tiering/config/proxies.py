"""Keep the environment's HTTP proxy from capturing the traffic to our own servers.

httpx, botocore, urllib, websockets and DuckDB's curl each read the variables themselves, and send even loopback traffic
to a proxy. `no_proxy` is the one setting that all of them obey, also inside Prefect and in child processes.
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
    """Return a URL's host if it is this machine, or a service of Compose or Kubernetes; otherwise an empty string."""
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
    """Return the variables to change so that loopback and our own hosts among these URLs are reached directly."""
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
    """Apply `proxy_exemptions` to this process and its later children. Call this before an HTTP client is created."""
    os.environ.update(proxy_exemptions(os.environ, [*urls, os.environ.get("PREFECT_API_URL", "")]))


def is_loopback(host: str) -> bool:
    """Return whether connections to a host stay on this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
