"""What befalls a trimmed database: its own dump and restore, and a PITR of the PostgreSQL that has its originals."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import yaml
from pydantic import SecretStr

from tests.support.logins import make_logins_cheap
from tests.support.setups.archived import ArchivedInstallation, archived
from tests.support.setups.gateway import POLICIES, Db, GatewayWithTwin
from tests.support.setups.installation import CommandResult


class DatabaseDump:
    """`mongodump --db` and `mongorestore --drop` on the server itself. Without them, the driver does the same."""

    def __init__(self, world: GatewayWithTwin, database: Db) -> None:
        self._database = database
        self._directory = Path(world.settings.policies).parent
        self._url = world.settings.platform_url.get_secret_value().replace("/tradingagents?", "/?")
        self._archive = self._run("mongodump", f"--db={database.name}") if shutil.which("mongodump") else b""
        names = [] if self._archive else database.list_collection_names(filter={"type": "collection"})
        self._collections = {
            name: (list(database[name].find()), list(database[name].list_indexes()))
            for name in names
            if not name.startswith("system.")
        }

    def restore(self) -> None:
        if self._archive:
            self._run("mongorestore", "--drop", given=self._archive)
        for name, (documents, indexes) in self._collections.items():
            self._database[name].drop()
            self._database.command("createIndexes", name, indexes=indexes)
            if documents:
                self._database[name].insert_many(documents)

    def _run(self, *words: str, given: bytes = b"") -> bytes:
        (login := self._directory / "login.yaml").write_text(yaml.safe_dump({"uri": self._url}))
        command = [*words, "--archive", "--quiet", f"--config={login}"]
        return subprocess.run(command, input=given, stdout=subprocess.PIPE, check=True, timeout=600).stdout


class RecoverableSite:
    """An installation with the dataset `originals` and its own PostgreSQL, whose WAL is archived."""

    def __init__(self, site: ArchivedInstallation, world: GatewayWithTwin) -> None:
        self.site = site
        self.world = world
        self._commits = 0
        policy = yaml.safe_load(Path(world.settings.policies).read_text())
        policy["backup_strategy"] = yaml.safe_load(POLICIES.read_text())["backup_strategy"]
        (site.directory / "deployments" / "policies.yaml").write_text(yaml.safe_dump(policy))
        self._env = (site.directory / ".env").read_text()
        self._name_platform(is_named=True)
        site.ok("install")

    def back_up(self, *options: str) -> datetime:
        """Back up PostgreSQL, and return a time to which it can be recovered."""
        with self.site.streaming():
            self.site.ok("backup", "postgresql", *options)
            at = self._commit()
            self._commit()
        return at

    def recover(self, at: datetime, *, knows_platform: bool = True) -> CommandResult:
        """Run `tiering recover`. If it does not know the application's server, it can recall nothing first."""
        self._name_platform(is_named=knows_platform)
        ran = self.site.recover(at)
        self._name_platform(is_named=True)
        make_logins_cheap(self.site.stack)
        return ran

    def _commit(self) -> datetime:
        self._commits += 1
        return self.site.insert(self._commits)

    def _name_platform(self, *, is_named: bool) -> None:
        line = f"TIERING_PLATFORM_URL='{self.world.settings.platform_url.get_secret_value()}'\n"
        (self.site.directory / ".env").write_text(self._env + line * is_named)


@contextmanager
def recoverable_site(url: SecretStr) -> Iterator[RecoverableSite]:
    with archived() as site:
        make_logins_cheap(site.stack)
        with GatewayWithTwin(site.stack.settings(), url, site.directory, has_only_originals=True) as world:
            yield RecoverableSite(site, world)
