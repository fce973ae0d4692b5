"""The PostgreSQL builds that `make engines` fetches, with the settings of a new installation."""

import os
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.servers.debian_postgres import DebianServer
from tests.support.servers.older_postgres import OPTIONS
from tiering.backup.stores.postgres.programs import find_programs, major_version
from tiering.embedded.processes import chown_to_nobody, run_tool

NEEDS_19 = pytest.mark.skipif(not shutil.which("postgres-19"), reason="needs postgres-19 on PATH")
"""`make engines` does not fetch PostgreSQL 19. Link its server under that name, with its other programs beside it."""


def find_fetched(major):
    """Return the directory of conda-forge's programs or, without them, of installed ones."""
    link = shutil.which(f"postgres-{major}")
    programs = Path(link).resolve().parent if link else find_programs(major)
    return programs or pytest.skip("run `make engines`")


@contextmanager
def on_path(programs):
    """Let Tiering find these programs, as on a machine where they are installed."""
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("PATH", str(programs), prepend=os.pathsep)
        major_version.cache_clear()
        try:
            yield programs
        finally:
            major_version.cache_clear()


class StockServer(DebianServer):
    """As from `pg_createcluster`: initdb's settings in a separate directory, and SCRAM passwords."""

    def create(self):
        password_file = self.directory / "password"
        password_file.write_text("a-password")
        chown_to_nobody([self.directory, password_file])
        run_tool(self._command("initdb", "-D", self.data, *OPTIONS, "--auth=scram-sha-256", "--pwfile", password_file))
        (self.etc / "conf.d").mkdir(parents=True)
        for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf"):
            (self.data / name).rename(self.etc / name)
        with (self.etc / "postgresql.conf").open("a") as file:
            file.write(f"data_directory = '{self.data}'\ninclude_dir = 'conf.d'\n")
        self.start(self.etc)
