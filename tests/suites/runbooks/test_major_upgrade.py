"""The guide on major upgrades, with its printed commands and a real pg_upgrade from PostgreSQL 15."""

import shlex
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.suites.handbook.shop import AS_OWNER
from tests.suites.runbooks.lost import new_directory
from tests.suites.runbooks.pages import Shell, follows
from tests.support.setups.installation import Installation
from tests.support.setups.postgres_backup import ArchivedPostgres, query
from tiering.backup.catalogue import open_catalogue
from tiering.backup.stores.postgres.programs import find_programs
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import chown_to_nobody
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.settings import load_settings

pytestmark = pytest.mark.slow

RUNBOOK = "major-upgrade"
TABLE = """
    CREATE TABLE page_views (id bigserial PRIMARY KEY, seen_at timestamptz NOT NULL);
    INSERT INTO page_views (seen_at)
    SELECT timestamptz '2024-01-01 00:00Z' + n * interval '500 min' FROM generate_series(0, 999) n;
    CREATE TABLE entries (id bigint PRIMARY KEY)"""


@pytest.fixture
def server():
    """A PostgreSQL 15 in `<directory>/15`, and a shell in that directory."""
    if (programs := find_programs(15)) is None:
        pytest.skip("PostgreSQL 15 is not installed here")
    with new_directory() as directory, ExitStack() as cleanup:
        chown_to_nobody([directory])
        shell = Shell(directory, prepared=False)
        port = choose_port(set())
        shell.run(f"{AS_OWNER}{programs}/initdb -D 15 --username postgres --encoding UTF8 --locale C.UTF-8 --no-sync")
        with (directory / "15" / "postgresql.auto.conf").open("a") as file:
            file.write(f"port = {port}\nunix_socket_directories = '{directory}'\ntrack_commit_timestamp = on\n")
        for version, path in ((15, programs), (18, find_postgres_bin())):
            cleanup.callback(shell.run, f"{AS_OWNER}{path}/pg_ctl -D {version} -m immediate stop", None)
        shell.run(f"{AS_OWNER}{programs}/pg_ctl -D 15 -l 15.log start")
        url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        yield SimpleNamespace(directory=directory, shell=shell, programs=programs, url=url)


@follows(
    "major-upgrade",
    "Before the upgrade",
    "Run pg_upgrade",
    "Declare the new cluster",
    "Verify and resume",
    "Restore to before the upgrade",
)
def test_the_guide_keeps_the_cold_rows_and_the_backups_of_both_versions(server, fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    shell = Shell(tmp_path, prepared=False)
    kept = [line for line in (tmp_path / ".env").read_text().splitlines() if "_PG_URL" not in line]
    own = [f"TIERING_{tier}_PG_URL={server.url}" for tier in ("HOT", "WARM")] + ["TIERING_POLICIES=policies.yaml"]
    (tmp_path / ".env").write_text("\n".join(kept + own) + "\n")
    query(server.url, TABLE)
    for command in ("init page_views --older-than 6mo", "install", "run to-cold --at 2024-12-13T00:00Z", "sweep"):
        site.ok(*command.split())
    assert query(server.url, "SELECT count(*) FROM page_views") == [(562,)]
    with site.entered():
        catalogue = open_catalogue(load_settings())
    world = ArchivedPostgres(SimpleNamespace(postgres=SimpleNamespace(url=lambda _: server.url)), catalogue, None)
    with world.streaming() as receiver:
        [first] = site.ok("backup", "postgresql", "--no-prove", "--json").json["backups"]
        before = world.insert(0, 3)[1].at
        world.await_stored(receiver)

    shell.follow(RUNBOOK, "Before the upgrade")
    places = {"/usr/lib/postgresql/15/bin": server.programs, "/usr/lib/postgresql/18/bin": find_postgres_bin()}
    users = {f"${name}/": f"{AS_OWNER}${name}/" for name in ("OLD", "NEW")}
    server.shell.follow(RUNBOOK, "Run pg_upgrade", fill=places | users | {"/srv/pg": server.directory})
    world.insert(3, 1)
    phrase = site.tiering("take-over", "--json").json["phrase"]
    shell.follow(RUNBOOK, "Declare the new cluster", fill={"'PHRASE'": shlex.quote(phrase)})
    shell.follow(RUNBOOK, "Verify and resume")

    clusters = site.ok("backups", "--json").json["clusters"]
    assert [(cluster["version"], cluster["state"]) for cluster in clusters] == [(15, "former"), (18, "primary")]
    assert site.count("page_views") == 1000
    scratch = LocalScratchPostgres(find_programs=find_programs)

    def restored(data):
        with scratch.start(data, "postgres") as started:
            rows = query(started.url().get_secret_value(), "SELECT id FROM entries ORDER BY id")
        return (data / "PG_VERSION").read_text().strip(), [row for (row,) in rows]

    target = {"2026-11-22T09:41:00Z": before.isoformat(), "/var/tmp": server.directory}
    shell.follow(RUNBOOK, "Restore to before the upgrade", fill=target)
    assert restored(server.directory / "before-upgrade") == ("15", [0, 1])
    site.ok("restore", "--store", "postgresql", "--into", server.directory / "latest")
    assert restored(server.directory / "latest") == ("18", [0, 1, 2, 3])
    words = ["--backup", first["backup_id"], "--to", before, "--into", server.directory / "by-id"]
    site.ok("restore", "--store", "postgresql", *words)
    assert restored(server.directory / "by-id") == ("15", [0, 1])
