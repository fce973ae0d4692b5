"""Several recoveries in a row, and copies that run beside the primary."""

import pytest
from dotenv import set_key

from tests.support.setups.archived import archived, clone
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.standby import StandbyPostgres

pytestmark = pytest.mark.slow


@pytest.fixture
def site():
    with archived() as site:
        drop_spare_databases(site.stack, ("template0",))
        set_key(site.directory / ".env", "TIERING_BACKUP_DIR", str(site.directory / "backups"))
        site.ok("backups", "init")
        yield site


def back_up(site, *options):
    return site.ok("backup", "postgresql", "--no-prove", *options)


def timeline_of(site):
    return int(site.sql("SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)")[0][0], 16)


def test_a_second_recovery_reaches_a_time_on_the_abandoned_timeline(site):
    with site.streaming():
        back_up(site)
        too_early = site.insert(1)
        wanted = site.insert(2)
        _ = site.insert(3)
    [(unarchived,)] = site.sql("SELECT clock_timestamp()")
    assert site.recover(too_early).code == 0
    back_up(site)  # before the stream has seen this timeline
    with site.streaming():
        site.insert(10)

    second = site.recover(wanted)

    assert site.ids() == {1, 2}
    assert second.code == 0
    with site.streaming():
        back_up(site, "--kind", "incremental")
        site.insert(20)
    into = ("--store", "postgresql", "--into", site.directory / "refused")
    for refused in (
        site.recover(unarchived),
        site.tiering("restore", *into, "--to", unarchived),
        site.tiering("restore", *into, "--to", wanted, "--timeline", 2),
        site.tiering("restore", *into, "--timeline", 9),
    ):
        assert refused.code != 0
        assert all(words in refused.err for words in ("timeline 1 covers", "timeline 2 (forked from 1 at 0/"))
    assert site.ids() == site.ids_at("latest") == {1, 2, 20}
    assert site.ids_at("latest", "--timeline", 2) == {1, 10}
    listed = site.ok("backups", "--json").json
    states = [(one["timeline"], one["parent"], one["state"]) for one in listed["timelines"]]
    assert states == [("1", "", "ancestor"), ("2", "1", "abandoned"), ("3", "1", "current")]
    assert (listed["latest_recoverable"][0]["at"], listed["gaps"]) == (listed["timelines"][2]["ends_at"], [])
    assert site.recover("latest", "--timeline", 1).code == 0
    assert site.ids() == {1, 2, 3}


def test_a_backup_of_a_side_copy_never_becomes_latest(site):
    drop_spare_databases(site.stack, ("prefect", "trading_warm"))
    with site.streaming():
        [own] = back_up(site, "--json").json["backups"]
        early = site.insert(1)
        _ = site.insert(2)
    with site.side_copy(early) as copy:
        stray = copy.tiering("backup", "postgresql", "--no-prove")
        restored = site.directory / "latest" / "data"
        latest = site.ok("restore", "--store", "postgresql", "--into", restored, "--json")
        assert own["backup_id"] in latest.json["what"]
        with site.started(restored) as started:
            assert started.sql("SELECT id FROM entries ORDER BY id") == [(1,), (2,)]
            assert len({timeline_of(server) for server in (site, copy, started)}) == 3
        assert (stray.code, "side copy" in stray.err) == (1, True)
        assert "side copy" in copy.tiering("stream", "postgresql").err
        with site.streaming():
            site.insert(3)
        back_up(copy, "--primary")
    assert site.ids_at("latest") == {1}


def test_a_copy_made_by_other_tools_does_not_displace_the_primary(site):
    drop_spare_databases(site.stack, ("prefect", "trading_warm"))
    with site.streaming():
        back_up(site)
        site.insert(1)
        promoted = clone(site, "promoted")
        twin = clone(site, "twin")
        site.insert(2)
    (promoted / "recovery.signal").touch()
    (promoted / "postgresql.auto.conf").write_text("restore_command = 'false'\n")
    with site.started(promoted) as copy:
        back_up(copy)
        [(during,)] = site.sql("SELECT clock_timestamp()")
    with site.streaming():
        site.insert(3)
    assert site.ids_at("latest") == {1, 2, 3}
    assert site.ids_at(during) == {1, 2}
    assert [one["state"] for one in site.ok("backups", "--json").json["timelines"]] == ["current", "stray"]
    with site.started(twin) as copy:
        refused = copy.tiering("backup", "postgresql", "--no-prove")
    assert "differs from what is archived for timeline 1" in refused.err


def test_a_recovered_server_keeps_no_recovery_settings_and_gets_a_standby(site):
    archived_names = site.data / "pgsql_tmp.archived"  # a name that the backup after each recovery omits
    command = f"echo %f >> {archived_names}"
    site.sql("ALTER SYSTEM SET archive_command = %s", (command,))
    site.sql("ALTER SYSTEM SET archive_mode = on")
    for row in (1, 3):
        with site.streaming():
            if row == 1:
                back_up(site)
            at = site.insert(row)
            _ = site.insert(row + 1)
        assert site.recover(at).code == 0

    left = site.sql("SELECT name, setting FROM pg_file_settings WHERE sourcefile !~ '(stack|postgresql)[.]conf$'")
    recovery_id = site.sql("SHOW tiering.recovery_id")[0][0]  # of the last recovery, by which the database takes over
    assert sorted(left) == [("archive_command", command), ("archive_mode", "on"), ("tiering.recovery_id", recovery_id)]
    site.sql("SELECT pg_switch_wal()")
    site.sql("CHECKPOINT")
    wait_until(lambda: not [*site.data.glob("pg_wal/archive_status/*.ready")], "the new WAL is archived")
    assert {name[:8] for name in archived_names.read_text().split()} == {"00000003"}

    # As an earlier release left it.
    for setting in ("restore_command = 'exit 1'", "recovery_target_timeline = '2'", "hot_standby = off"):
        site.sql(f"ALTER SYSTEM SET {setting}")
    other = Stack(site.directory / "other", {"postgres"})
    other.state.copy_secrets(site.stack.state)
    port = site.stack.state.port("postgres")
    other._services["postgres"] = standby = StandbyPostgres(
        other.state, site.stack.postgres, lambda: port, "other", "other"
    )
    with other, standby.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("SELECT array_agg(id ORDER BY id), pg_is_in_recovery() FROM entries")
        assert cursor.fetchall() == [([1, 3], True)]
