"""Find out which databases and S3 servers the user provides, so that Tiering does not start embedded ones for them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from tiering.config.prefect_api import is_reference
from tiering.embedded.env_file import is_embedded_url
from tiering.embedded.ports import PORTS
from tiering.embedded.processes import inherited_environment
from tiering.embedded.s3 import ACCESS_KEY, LAKE
from tiering.embedded.state import StackState
from tiering.settings import read_variables

# A service is external, and is not started here, if the user has set its URL.
URL_VARIABLES = {
    "postgres": ("TIERING_HOT_PG_URL", "TIERING_WARM_PG_URL"),
    "redis": ("TIERING_REDIS_URL",),
    "mongo": ("TIERING_HOT_MONGO_URL", "TIERING_WARM_MONGO_URL"),
    "s3": ("TIERING_S3_URL",),
}
PORT_NAMES = {"redis": "redis-1", "s3": "s3.s3"}
_STACK_URL = re.compile(r"(?:(?:postgresql|mongodb)://tiering:[^@]*@|redis://:[^@]*@|http://)127\.0\.0\.1:(\d+)")


def find_given_services(directory: Path | None = None, env_file: Path | None = None) -> set[str]:
    """Return the services whose URLs the user has set, in the environment or in `env_file`.

    A URL that points to an embedded server in `directory` does not count. A shell has such URLs after it has sourced
    `.env`.
    """
    environment = inherited_environment()
    lines = read_variables(env_file)[0] if env_file else {}
    external = set()
    for service, names in (URL_VARIABLES | {"s3": ("TIERING_S3_SECRET_KEY",)}).items():
        if any(is_reference(lines.get(name, "")) for name in names):
            external.add(service)
    for service, variables in URL_VARIABLES.items():
        port = StackState(directory).known_port(PORT_NAMES.get(service, service)) if directory else None
        if any(not is_embedded_url(environment[v], port) for v in variables if v in environment):
            external.add(service)
        urls = [lines[name] for name in variables if lines.get(name) and name not in environment]
        other_urls = [url for url in urls if not is_embedded_url(url.replace("localhost:", "127.0.0.1:"), port)]
        has_own_names = service == "s3" and not _has_stack_s3_names(lines, directory)
        if any(has_own_names or not _is_stack_url(url) for url in other_urls):
            external.add(service)
    # An embedded S3 server would replace that lake with an empty one.
    if (lines | environment).get("TIERING_LAKE"):
        external.add("s3")
    return external


def _is_stack_url(url: str) -> bool:
    """Return whether a URL in `.env` looks as if Tiering wrote it for an embedded server.

    That server may have been deleted since, or may have another port now.
    """
    match = _STACK_URL.match(url)
    return match is not None and int(match[1]) in PORTS


def _has_stack_s3_names(lines: Mapping[str, str], directory: Path | None) -> bool:
    """Return whether `.env` contains the embedded S3 server's access key and lake bucket name.

    The S3 URL alone does not show whether the server is embedded.
    """
    lake = StackState(directory).name("lake_bucket", LAKE) if directory else LAKE
    return lines.get("TIERING_S3_ACCESS_KEY") == ACCESS_KEY and lines.get("TIERING_LAKE_BUCKET", lake) == lake
