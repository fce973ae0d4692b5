"""Detect whether the configured Prefect server is the user's own or Tiering's embedded server.

`.env` may contain the embedded server's URL from an earlier `tiering up`.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from deployments.ownership import DEFAULT_POOL
from tiering.config.prefect_api import AUTH_STRING, URL, PrefectServer, find_server, is_embedded
from tiering.embedded import StackState, is_running, write_private
from tiering.settings import read_text, read_variables

SERVER = "prefect-server"
WORKER = "prefect-worker"
BACKUP_WORKER = "backup-worker"
UI_URL = "PREFECT_UI_URL"
UI_PATH = "/v2"
"""The path of Prefect's current UI. The server's root redirects there, but a run link without it opens the old UI."""


@dataclass(frozen=True)
class WorkerTarget:
    """The Prefect server and work pool that the stack's worker polls. An empty `address` is the embedded server."""

    address: str = ""
    pool: str = DEFAULT_POOL

    @staticmethod
    def read(stack_dir: Path) -> WorkerTarget:
        file = stack_dir / "prefect" / "target.json"
        return WorkerTarget(**json.loads(file.read_text(encoding="utf-8"))) if file.exists() else WorkerTarget()

    def write(self, stack_dir: Path) -> None:
        write_private(stack_dir / "prefect" / "target.json", json.dumps(asdict(self)))


def find_external(stack_dir: Path, env_file: Path) -> PrefectServer | None:
    """Return the user's own Prefect server if the environment or `.env` configures one, else None.

    A Prefect profile cannot select the server. It can only supply the login.
    """
    lines, exported = (without_embedded_variables(source, stack_dir) for source in read_variables(env_file))
    return find_server(lines | exported) if (lines | exported).get(URL) else None


def without_embedded_variables(variables: Mapping[str, str], stack_dir: Path) -> dict[str, str]:
    """Return `variables` without those that `tiering up` wrote for any stack's embedded Prefect server."""
    state = StackState(stack_dir.resolve())
    prefect_home = Path(variables.get("PREFECT_HOME", ""))
    has_our_home = is_embedded(variables) or prefect_home == state.directory / "prefect"
    port = re.fullmatch(r"http://127\.0\.0\.1:(\d+)/api", variables.get(URL, ""))
    # Unless the stack has run a server, it has no login to compare with.
    has_our_login = bool(state.known_port(SERVER)) and variables.get(AUTH_STRING) in (
        f"prefect:{state.secret('prefect')}",
        f"prefect:{state.former_secret('prefect')}",
    )
    if port is None:
        has_our_url = False
    elif has_our_home:  # that stack may have been deleted
        has_our_url = StackState(prefect_home.parent).known_port(SERVER) in (None, int(port[1]))
    else:  # the user's own server may have Prefect's usual port too
        has_our_url = state.known_port(SERVER) == int(port[1]) and (has_our_login or is_running(state.process(SERVER)))
    our_names = [URL] if has_our_url else []
    our_names += [AUTH_STRING] if has_our_url or has_our_login else []
    if (has_our_url or has_our_home) and re.fullmatch(rf"http://127\.0\.0\.1:\d+{UI_PATH}", variables.get(UI_URL, "")):
        our_names.append(UI_URL)
    if has_our_home:
        our_names += ["PREFECT_HOME", "PREFECT_CLIENT_CSRF_SUPPORT_ENABLED", "PREFECT_WORKER_QUERY_SECONDS"]
        our_names += ["PREFECT_API_SSL_CERT_FILE"] if is_embedded(variables) else []
    return {name: value for name, value in variables.items() if name not in our_names}


def remove_embedded_variables(env_file: Path, stack_dir: Path) -> None:
    """Remove the settings of Tiering's embedded Prefect server from `.env`.

    If they stayed, Prefect would use the embedded server's login and CA bundle for any other server too.
    """
    lines, _ = read_variables(env_file)
    if our_names := lines.keys() - without_embedded_variables(lines, stack_dir).keys():
        kept_lines = [
            line for line in read_text(env_file).splitlines() if line.partition("=")[0].strip() not in our_names
        ]
        write_private(env_file, "\n".join(kept_lines) + "\n")


def worker_name(state: StackState, process: str = WORKER) -> str:
    """Return a Prefect worker name that identifies this host and stack.

    The worker must be recognisable, because Prefect still lists it as online for a while after it dies.
    """
    name = f"tiering-{socket.gethostname()}-{hashlib.sha256(os.fsencode(state.directory)).hexdigest()[:8]}"
    return f"{name}-backups" if process == BACKUP_WORKER else name


def apply_options(
    state: StackState, target: WorkerTarget, external: PrefectServer | None, *, has_worker: bool
) -> list[str]:
    """Build the command-line options for `python -m deployments.apply`.

    The options mark unfinished runs as crashed only if no live worker could be running them.
    """
    options = ["--pool", target.pool, *([] if external else ["--take-over"]), *([] if has_worker else ["--forward"])]
    if not has_worker:
        return options
    our_workers = {worker_name(state, name): state.process(name) for name in (WORKER, BACKUP_WORKER)}
    live_names = {name for name, process in our_workers.items() if is_running(process)}
    if external and external.find("/work_pools", target.pool):
        live_names |= set(external.online_workers(target.pool)) - our_workers.keys()
    if not live_names:
        return [*options, "--reconcile"]
    return [*options, *(f"--dead-worker={name}" for name in our_workers if name not in live_names)]
