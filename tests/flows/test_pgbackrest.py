"""`method: pgbackrest` on a real repository: backups, drills, repairs, PITR, isolation, gaps and refusals."""

import os
import signal
from datetime import UTC, datetime, timedelta

import pytest

from flows import verification
from flows.backup import backup
from flows.drill import dr_drill
from tests.support.servers.pgbackrest import PASSPHRASE, ArchivedServer, installed_programs
from tests.support.setups.installation import days_ago
from tests.support.setups.rented_postgres import POLICY, RentedShop
from tests.support.setups.short_backups import hidden_from_base_backups
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup import api
from tiering.backup.stores.postgres.pgbackrest import PgBackRest
from tiering.backup.stores.postgres.programs import major_version
from tiering.embedded.ports import choose_port
from tiering.monitor.backups import collect_overdue_backups

pytestmark = pytest.mark.slow

TAKEN = POLICY.replace("postgresql: {", "postgresql: {method: pgbackrest, stanza: shop, log: continuous, ")
FOLLOWED = TAKEN.replace("stanza: shop", "stanza: shop, follow: true")
TWIN = "SELECT id, buyer, state, amount FROM twin ORDER BY id"


@pytest.fixture(scope="module")
def programs():
    with installed_programs() as directory:
        yield directory


@pytest.fixture
def server(programs, fresh_settings, monkeypatch):
    with ArchivedServer(programs) as running:
        running.create()
        for name, value in running.variables.items():
            monkeypatch.setenv(name, value)
        major_version.cache_clear()  # of the programs on PATH
        running.callback(major_version.cache_clear)
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    created = RentedShop.create(server, fresh_settings, tmp_path)
    created.write_policy(TAKEN)
    return created


def add_order(shop, days):
    insert = "INSERT INTO orders (placed_at, buyer, state, amount) VALUES (%s, 'late', 'open', 1) RETURNING *"
    shop.sql(f"WITH added AS ({insert}) INSERT INTO twin TABLE added", (days_ago(days),))


def archive_problems(shop):
    with shop.entered():
        return "; ".join(gap.text for gap in api.check_configured_archives(datetime.now(UTC), timedelta()))


def states(shop):
    return [entry["state"] for entry in shop.ok("backups", "--store", "postgresql", "--json").json["backups"]]


def restore(shop, into, *options):
    return shop.tiering("restore", "--store", "postgresql", "--into", into, *options, "--json")


def files_in(*directories):
    return {path: path.read_bytes() for directory in directories for path in directory.rglob("*") if path.is_file()}


def test_a_drill_uses_nothing_that_reached_the_repository_after_its_incident(prefect, server, shop):
    shop.write_policy(TAKEN.replace("postgresql_primary, shop_api, archival_data", "postgresql_primary"))
    shop.ok("install")
    shop.back_up("--no-prove")
    shop.ok("heartbeat", "--seconds", 1)
    server.archive()
    [(archived_beat_at,)] = shop.sql("SELECT max(at) FROM tiering.heartbeat")
    shop.ok("heartbeat", "--seconds", 3)
    incident_at = datetime.now(UTC)
    shop.back_up("--no-prove")
    with shop.entered():
        report = dr_drill(at=incident_at, quick=True)
    assert report.measured[0].rpo == incident_at - archived_beat_at


def test_the_flows_take_a_backup_that_serves_a_drill_and_a_repair(prefect, server, shop):
    orders = shop.tier()
    shop.ok("heartbeat", "--seconds", 1)
    shop.ok("backup", "lake", "--no-prove")
    with shop.entered():
        assert backup("postgresql").proven
    server.time_after_backups()
    shop.ok("heartbeat", "--seconds", 1)
    server.archive()
    with shop.entered():
        drill = dr_drill(tier=1, seed=1, return_state=True)
        assert drill.is_completed(), drill.message
        assert not any(collect_overdue_backups(*api.open_configured_catalogue()).values.values())
    assert not archive_problems(shop)
    assert shop.backup_remarks()[0]["text"] == "pgBackRest's stanza shop in repo1 has 1 backup"

    shop.sql("UPDATE orders SET amount = amount + 1")  # only the WAL has these values
    before = server.time_after_backups()
    shop.sql("DELETE FROM orders WHERE state = 'paid'")
    server.archive()
    repaired = shop.ok("repair", "orders", "--to", before, "--where", "state = 'paid'", "--yes", "--json").json
    assert repaired["tables"][0]["counts"]["written"] == 5
    shop.sql("UPDATE orders SET amount = amount - 1")
    assert shop.orders() == orders


def test_a_pitr_to_before_a_move_gives_the_rows_of_a_plain_table(server, shop):
    shop.write_policy(TAKEN.replace("undo_window: 50y", "undo_window: 1d"))
    shop.sql("CREATE TABLE twin AS TABLE orders")
    shop.tier()
    shop.back_up("--no-prove")
    add_order(shop, 210)
    twin = [list(row) for row in shop.sql(TWIN)]
    before_move = server.time_after_backups()
    add_order(shop, 210)
    shop.move("orders", "hot-to-warm", "merge", at=before_move)
    assert "a pgBackRest backup may need it" in shop.ok("sweep", "--at", before_move + timedelta(days=60), "--json").out
    assert shop.back_up("--kind", "incremental", "--no-prove")["parent_id"]
    server.time_after_backups()
    server.stop()
    phrase = f"overwrite postgresql with {before_move.astimezone(UTC):%F %T}Z"
    shop.ok(
        "recover", "--to", before_move, "--into", f"postgresql={server.data}", "--approve", "me", "--confirm", phrase
    )
    server.start()
    shop.ok("reconcile")
    assert shop.sql("SELECT tier FROM tiering.unit ORDER BY 1") == [("cold",), ("warm",)]
    assert shop.orders() == twin
    shop.write_policy(TAKEN)  # or the trash of the first moves, which the recovery brought back, would be overdue
    findings = shop.tiering("fsck", "--deep", "--json").json["findings"]
    assert [finding["code"] for finding in findings] == ["restored_chain"]

    server.switch_wal()
    server.stop()  # which waits for the archiver
    server.start()
    assert not server.archived("00000002*")
    assert "archives no WAL" in archive_problems(shop)
    server.admin(f"ALTER SYSTEM SET archive_command = '{server.archive_command}'")
    server.admin("SELECT pg_reload_conf()")
    add_order(shop, 0)
    server.archive()
    assert not archive_problems(shop)
    for name, options, last_id in (("new", (), shop.sql(TWIN)[-1][0]), ("abandoned", ("--timeline", 1), 32)):
        restored = restore(shop, server.directory / name, *options)
        assert restored.code == 0, restored
        server.start_on(server.directory / name, port := choose_port(set()))
        assert server.admin(TWIN, port=port)[-1][0] == last_id


def test_a_side_copy_crosses_a_failover_and_touches_nothing_outside_its_directory(server, shop):
    shop.ok("install")
    early = server.create_tablespace("early")
    assert shop.back_up()["state"] == "PROVEN"
    server.time_after_backups()
    late = server.create_tablespace("late")
    server.stop(signal.SIGQUIT)  # the segment with that tablespace is never completed on timeline 1
    (server.data / "standby.signal").touch()
    server.start()
    server.admin("SELECT pg_promote()")
    server.admin("INSERT INTO early VALUES (2); INSERT INTO late VALUES (2)")
    server.archive()
    assert not archive_problems(shop)
    server.stop()

    elsewhere = server.directory / "elsewhere"
    with server.configuration.open("a") as file:
        file.write(f"tablespace-map=early={elsewhere}/early\nlink-map=pg_wal={elsewhere}/wal\nlink-all=y\ndelta=y\n")
        file.write("db-exclude=shop\nrecovery-option=recovery_min_apply_delay=1d\npg1-host=127.0.0.1\n")
    spool = server.directory / "spool/archive/shop/out"
    spool.mkdir(parents=True)
    (spool / "segment.ok").touch()
    outside = (early, late, spool, server.data, server.directory / "repository")
    before = files_in(*outside)
    restored = restore(shop, server.directory / "copy")
    assert "directories in pg_tblspc" in restored.out
    server.data = server.directory / "copy"
    server.start()
    assert server.admin("TABLE early UNION ALL TABLE late") == [(1,), (2,), (1,), (2,)]
    server.admin("DELETE FROM early; DELETE FROM late")
    server.switch_wal()
    assert "copy" in shop.tiering("backup", "postgresql").err
    server.stop()
    assert files_in(*outside) == before
    assert not elsewhere.exists()


@pytest.mark.parametrize("policy", [TAKEN, FOLLOWED], ids=["taken", "followed"])
def test_a_backup_without_a_tables_rows_fails(server, shop, policy):
    shop.write_policy(policy)
    with hidden_from_base_backups(shop.sql, server.directory / "data"):
        if policy == FOLLOWED:
            server.pgbackrest("backup")
            assert "was not read before" in shop.back_up("--no-prove")["not_compared"][0]
            next_second = datetime.now(UTC) + timedelta(seconds=1)  # pgBackRest rounds its start down
            wait_until(lambda: datetime.now(UTC) > next_second, "the next second")
            server.pgbackrest("backup", "--type=diff")
        assert "public.hidden has 0 of" in shop.tiering("backup", "postgresql", "--json").out


def test_a_backup_from_a_standby_passes_without_the_pages_that_copy_preallocated(server, shop):
    server.add_backup_standby()
    server.admin("CREATE TABLE loaded (n int); COPY loaded FROM PROGRAM 'seq 20000'")
    [(path,)] = server.admin("SELECT pg_relation_filepath('loaded')")
    with (server.data / path).open("r+b") as file:
        file.truncate(144 * 8192)  # what PostgreSQL 18 allocates for these 89 pages; 15 needs concurrent writers
    assert shop.back_up()["state"] == "PROVEN"


def test_a_dump_of_debians_server_passes_on_a_later_version_with_more_keywords(programs, fresh_settings, tmp_path):
    with ArchivedServer(programs) as server:  # not on PATH, because they lack psql
        server.create()
        shop = RentedShop.configured(fresh_settings, tmp_path)
        shop.use(server, server.create_database())
        shop.set("scratch_pg_url", fresh_settings.hot_pg_url.get_secret_value())
        shop.write_policy("backup_strategy:\n  postgresql: {method: logical, full: every 4h, retention: 7d}\n")
        shop.sql('CREATE TABLE public."system_user" (); CREATE TABLE public."Order" ()')
        assert shop.back_up()["state"] == "PROVEN"


def test_the_owners_backups_are_followed_and_only_the_owner_expires_them(prefect, server, shop):
    shop.write_policy(POLICY)
    shop.ok("install")
    server.pgbackrest("backup")
    server.admin("ALTER ROLE owner REPLICATION")
    built_in = shop.back_up("--no-prove")["backup_id"]
    shop.write_policy(FOLLOWED)
    with shop.entered():
        assert backup("postgresql", if_changed=True, proof=False).backup_ids  # like a test restore without a verdict
        assert backup("postgresql", if_changed=True, proof=False, return_state=True).name == "Skipped"
        assert backup("postgresql", if_changed=True).proven
        assert backup("postgresql", if_changed=True, return_state=True).name == "Skipped"
    assert len(server.backups()) == 1
    server.archive()
    assert not archive_problems(shop)
    assert built_in in restore(shop, server.directory / "built-in", "--backup", built_in).json["what"]

    server.pgbackrest("backup", "--type=full")  # and expires the only one that is recorded
    [second] = server.backups()
    assert second["label"] in restore(shop, server.directory / "unrecorded").json["what"]
    shop.write_policy(TAKEN)
    shop.back_up("--no-prove")
    shop.ok("backups", "retention", "--apply")
    assert len(server.backups()) == 2
    assert states(shop) == ["VERIFIED", "UPLOADED", "UPLOADED"]


def test_gaps_and_damage_are_reported_and_an_unreadable_repository_condemns_no_backup(server, shop, monkeypatch):
    shop.ok("install")
    shop.write_policy(FOLLOWED)
    assert "no online backup" in shop.tiering("backup", "postgresql", "--json").out
    shop.write_policy(TAKEN.replace("stanza: shop", "stanza: other"))
    assert "missing stanza" in shop.tiering("backup", "postgresql", "--json").out
    shop.write_policy(TAKEN)
    assert "archive_command" in shop.tiering("stream", "postgresql", "--json").out
    if os.geteuid() == 0:
        with monkeypatch.context() as environment:
            environment.delenv("PGBACKREST_ALLOW_ROOT")
            assert "a backup by root" in shop.tiering("backup", "postgresql", "--json").out
    shop.back_up("--no-prove")

    configuration = server.configuration.read_text()
    for wrong in ("cipher-pass=not-", "cipher-pass "):
        server.configuration.write_text(configuration.replace("cipher-pass=", wrong))
        refused = shop.tiering("backups", "verify", "--store", "postgresql", "--prove", "--json")
        assert refused.code in (1, 2)
        assert PASSPHRASE not in refused.out + refused.err
        assert states(shop) == ["UPLOADED"]
        assert archive_problems(shop)
    server.configuration.write_text(configuration)

    segment = server.archive()
    server.archive()
    segment.write_bytes(server.archive().read_bytes())
    assert "does not match its checksum" in restore(shop, server.directory / "damaged").out
    segment.unlink()
    assert "WAL is missing" in archive_problems(shop)
    assert "has a gap" in restore(shop, server.directory / "gap").out
    server.admin("ALTER SYSTEM SET archive_command = 'false'")
    server.stop()
    server.start()
    server.switch_wal()
    server.switch_wal()
    assert "the repository lacks the WAL" in archive_problems(shop)

    next(server.directory.glob("repository/backup/shop/*F/bundle/1")).unlink()
    assert shop.tiering("backups", "verify", "--store", "postgresql", "--prove").code == 3
    assert states(shop) == ["FAILED"]
    with ArchivedServer(server.programs) as other:
        other.create()
        server.configuration.write_text(other.configuration.read_text())
        assert "the server is cluster" in shop.tiering("backup", "postgresql", "--json").out
        assert not other.backups()


def test_scheduled_test_restores_and_saved_configuration_cover_the_owners_backups(prefect, server, shop):
    shop.write_policy(FOLLOWED.replace("follow: true", "follow: true, test_restore: weekly sat 06:00 UTC"))
    shop.ok("install")
    shop.sql("CREATE UNLOGGED TABLE sessions ()")
    server.admin("ALTER ROLE owner SUPERUSER")
    server.stop()
    rules = (server.data / "pg_hba.conf").rename(server.directory / "rules.conf")
    with (server.data / "postgresql.conf").open("a") as file:
        file.write(f"hba_file = '{rules}'\n")
    server.start()
    for kind in ("full", "incr", "incr"):
        server.pgbackrest("backup", f"--type={kind}")
    with shop.entered():
        verification.test_restore("postgresql")
    assert states(shop) == ["PROVEN", "UPLOADED", "PROVEN"]
    assert "shop.public.sessions" in shop.tiering("doctor", "--json").out
    rules.unlink()
    assert "shop.public.sessions" in restore(shop, server.directory / "copy").out
    server.start_on(server.directory / "copy", choose_port(set()))


def test_a_failed_read_is_transient(server):
    server.create_database()
    # Reading a directory gives the exit code of a network timeout.
    directory = server.archive().parent.relative_to(server.directory / "repository")
    with pytest.raises(errors.StoreUnavailable, match="042"):
        PgBackRest("shop", 1).read_file(str(directory))
