"""The servers: a primary with its replica, an object store behind a proxy, and `tiering up` as their client.

Prefect keeps its database in the installation's own PostgreSQL, so it adds nothing to the primary's WAL or CPU time.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from deployments.runtime.interrupts import stop_children
from tests.suites.faults.power_cuts import CrashableInstallation
from tests.suites.scale.tables import CREATE_INDEXES, Layout, RowSeries
from tests.support.servers.distant_proxy import DistantProxy
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.processes import chown_to_nobody, send_signal
from tiering.launch import command_of

S3_DELAY_SECONDS = 0.03
SETTINGS = {"autovacuum": "off", "summarize_wal": "off"}
"""Autovacuum would charge the WAL and the CPU time of one operation to a later one."""
LOAD_SETTINGS = {"wal_level": "minimal", "max_wal_senders": "0", "maintenance_work_mem": "512MB"}
OUTPUT_CHARACTERS_SHOWN = 3000


class LargeInstallation(CrashableInstallation):
    """Attributes:
    removed: for each dataset, conditions for the rows that the operations have taken out of its table.
    added: the rows that they have inserted.
    """

    def __init__(self, directory: Path, layout: Layout) -> None:
        super().__init__(directory)
        self.layout = layout
        self.has_replica = True
        self.removed: dict[str, set[str]] = {dataset: set() for dataset in layout.due_rows}
        self.added: list[RowSeries] = []
        self.stores = Stack(directory / "stores", ("postgres", "s3"))
        (directory / "deployments" / "policies.yaml").write_text(layout.policy(datetime.now(UTC)))

    def start_stores(self) -> None:
        self.stores.up()
        self.proxy = DistantProxy(self.stores.s3.url, S3_DELAY_SECONDS)
        through_proxy = {"TIERING_S3_URL": self.proxy.url}
        self.stores.write_env(self.directory / ".env", through_proxy)
        # `tiering up` starts no server whose URL is exported.
        self.environment |= self.stores.variables() | through_proxy | {"PREFECT_WORKER_QUERY_SECONDS": "1"}

    def load(self) -> None:
        """Fill the tables without WAL. COPY FREEZE leaves them as a vacuum would, and writes each page only once."""
        self._restart_with(SETTINGS | LOAD_SETTINGS)
        self.sql(self.layout.create_tables())
        pipe = self.stores.directory / "rows.pipe"
        os.mkfifo(pipe, 0o600)
        chown_to_nobody([pipe])
        [(path,)] = self.sql("SELECT quote_literal(%s)", [str(pipe)])
        for series in self.layout.loaded:
            self.sql_together(
                f"COPY ({series.select()}) TO {path} (FORMAT binary)",
                f"TRUNCATE {series.table}; COPY {series.table} FROM {path} (FORMAT binary, FREEZE)",
            )
        self.sql_together(*CREATE_INDEXES)
        self.sql_together("VACUUM ANALYZE")
        self._restart_with(SETTINGS)

    def clone_replica(self) -> None:
        self.stores.set_replicas(1)
        self.stores.postgres.publish_replicas({})  # all reads stay on the primary, where they are counted

    def remove_replica(self) -> None:
        self.has_replica = False
        self.stores.set_replicas(0)

    def stop(self) -> None:
        """Stop every process. The data is about to be deleted, so PostgreSQL need not write a checkpoint."""
        try:
            self.run("down")
        finally:
            for name, process in self.stores.state.processes().items():
                if name != "s3":
                    send_signal(process, signal.SIGQUIT)
            self.stores.down()
            stop_children()

    def sql_together(self, *statements: str) -> list[list[tuple]]:
        """Run long statements in threads, and return their rows. In this thread, libpq would hold back a Ctrl-C."""
        pool = ThreadPoolExecutor(len(statements))
        futures = [pool.submit(self.sql, statement) for statement in statements]
        pool.shutdown(wait=False)
        for future in as_completed(futures):
            future.result()
        return [future.result() for future in futures]

    def wait_until(self, test: Callable[[], object], what: str) -> None:
        """Wait for any amount of work. `run_interruptible` has made all servers our descendants."""
        wait_until(test, what, work_seconds_max=math.inf)

    def run_deployment(self, name: str, **parameters: object) -> None:
        self.complete(self.submit(name, **parameters))

    def run_command(self, *words: str) -> None:
        """Like `run`, for a command that may take any time, or only wait for PostgreSQL."""
        self.run_program(*command_of("tiering.cli", *words))

    def run_program(self, *arguments: str) -> None:
        with self.running_program(*arguments):
            pass

    @contextmanager
    def running_program(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Start a program, and after the body wait for it to succeed."""
        log = self.stack.directory / "logs" / "commands.log"
        with log.open("ab") as output:
            offset = output.tell()
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = subprocess.Popen(arguments, cwd=self.directory, env=self.environment, **streams)
        yield process
        self.wait_until(lambda: process.poll() is not None, f"{arguments} has ended")
        printed = log.read_bytes()[offset:].decode()[-OUTPUT_CHARACTERS_SHOWN:]
        assert process.returncode == 0, f"{arguments} exited with {process.returncode}:\n{printed}"

    def _restart_with(self, settings: dict[str, str]) -> None:
        self.sql("ALTER SYSTEM RESET ALL")
        for name, value in settings.items():
            self.sql(f"ALTER SYSTEM SET {name} = %s", [value])
        self.sql_together("CHECKPOINT")  # the stack kills a server whose shutdown takes long
        self.stores.restart("postgres")
