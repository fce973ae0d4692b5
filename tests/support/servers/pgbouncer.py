"""A real PgBouncer in front of a stack's PostgreSQL."""

import signal
import socket
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

from tests.support.wait import wait_until
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, chown_to_nobody, spawn, stop_process
from tiering.embedded.state import write_private


@contextmanager
def run_pgbouncer(program, stack, **configuration):
    """Yield a function that returns the pooled URL of a database."""
    server = urlsplit(stack.postgres.url("postgres"))
    port = choose_port(set())
    login = f"host=127.0.0.1 port={server.port} user={server.username} password={unquote(server.password)}"
    configuration |= {"listen_addr": "127.0.0.1", "listen_port": port, "auth_type": "any", "unix_socket_dir": ""}
    lines = [
        "[databases]",
        f"* = {login}",
        "[pgbouncer]",
        *(f"{key} = {value}" for key, value in configuration.items()),
    ]

    def is_listening():
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    with tempfile.TemporaryDirectory(prefix="tiering-pgbouncer-") as directory:
        home = Path(directory)
        write_private(home / "pgbouncer.ini", "\n".join([*lines, ""]))
        chown_to_nobody([home, home / "pgbouncer.ini"])
        (home / "log").touch(mode=0o600)
        arguments = [program, home / "pgbouncer.ini"]
        process = spawn(ServerCommand("pgbouncer", arguments, home / "log", bare_environment(home), home, True))
        try:
            wait_until(is_listening, "PgBouncer listens")
            yield lambda database: f"postgresql://{server.username}@127.0.0.1:{port}/{database}"
        finally:
            stop_process(process, signal.SIGTERM, 10)
