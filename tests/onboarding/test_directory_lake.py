"""A lake in a directory: missing mounts, a full disk, a renamed project, and a move to a bucket."""

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import duckdb
import pytest
from pydantic import SecretStr
from pyiceberg.table import StaticTable

from tests.suites.hints.following import follow, printed_command, refusal_of
from tests.support.iceberg_reader import read_iceberg_rows
from tests.support.setups.directory_lake import ERASE, DirectoryInstallation, sweep_later
from tests.support.setups.installation import NOW
from tiering import errors
from tiering.context import open_current_stores
from tiering.recovery import copy_lake
from tiering.stores.objects.lake_directory import LakeDirectory, MovePhase
from tiering.stores.objects.opening import open_unguarded_bucket

NEED_THE_LAKE = [
    ("install",),
    ("run", "to-cold", "--at", NOW + timedelta(days=400)),
    ("sweep",),
    ("reconcile", "--accept-loss"),
    ("query", "SELECT count(*) FROM orders"),
    ("compact",),
    ("scrub",),
    ERASE,
]
KILLED_COMMAND = """
import os, sys
from tiering.cli.commands import run
event, ending, count, *words = sys.argv[1:]
seen = []
def kill_after(name, arguments):
    if len(seen) >= int(count) and name != "os.kill":
        os.kill(os.getpid(), 9)
    if name == event and str(arguments[0]).endswith(ending):
        seen.append(name)
sys.addaudithook(kill_after)
run(words)
"""


@pytest.fixture
def new_site(fresh_settings, tmp_path):
    return DirectoryInstallation.create(fresh_settings, tmp_path)


@pytest.fixture
def site(new_site):
    new_site.ok("install")
    assert new_site.archive().code == 0
    assert new_site.count_hot() == 1
    return new_site


@pytest.fixture
def neighbour(site, fresh_settings, stack, tmp_path):
    """A second project with a database of its own. Nothing is installed."""
    database = site.sql("SELECT current_database()")[0][0] + "_b"
    site.sql(f"CREATE DATABASE {database}")
    (tmp_path / "b").mkdir()
    settings = fresh_settings.model_copy(update={"hot_pg_url": SecretStr(stack.postgres.url(database))})
    yield DirectoryInstallation.create(settings, tmp_path / "b")
    site.sql(f"DROP DATABASE {database} WITH (FORCE)")


@contextmanager
def mounted(directory, size):
    directory.mkdir(exist_ok=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", directory], check=False).returncode:
        pytest.skip("this user may not mount a file system")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def kill_move(site, target, point):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    command = [sys.executable, "-c", KILLED_COMMAND, *point, "lake", "move", target]
    assert subprocess.run(command, cwd=site.directory, env=variables, check=False).returncode == -9, point


def interrupt_first_move(site, target, phase):
    points = {
        MovePhase.COPYING: ("open", ".parquet", "3"),
        MovePhase.SEALED: ("os.rename", ".tiering-move.new", "2"),
        MovePhase.COPIED: ("os.rename", ".tiering-move.new", "3"),
    }
    kill_move(site, target, points[phase])
    assert LakeDirectory(site.lake).read_move().phase is phase


def read_files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def erase_buyer(site):
    site.ok(*ERASE)
    site.sql("DELETE FROM plain WHERE buyer = 'buyer-1'")


def test_rows_are_moved_erased_and_read_by_other_engines(site):
    site.ok("compact")
    erase_buyer(site)
    assert sweep_later(site).code == 0
    site.assert_complete()
    site.ok("fsck", "--deep")
    remarks = [remark for remark in site.tiering("doctor", "--json").json["remarks"] if remark["verdict"] != "ok"]
    assert [remark for remark in remarks if remark["server"].startswith(("s3", "/"))] == []
    assert "only copy" in [remark["topic"] for remark in remarks]

    expected = site.sql("SELECT id, note FROM plain WHERE id > 0 ORDER BY id")
    [table] = site.ok("lake", "tables", "--json").json["tables"]
    scanned = StaticTable.from_metadata(table["metadata"]).scan().to_arrow().sort_by("id")
    assert [(row["id"], row["note"]) for row in scanned.to_pylist()] == expected
    on_disk = duckdb.execute("SELECT DISTINCT buyer FROM read_parquet($1)", [f"{site.lake}/lake/**/*.parquet"])
    assert ("buyer-1",) not in on_disk.fetchall()
    statement = "SELECT id, note FROM iceberg_scan($1) ORDER BY id"
    assert read_iceberg_rows(LakeDirectory(site.lake), statement, [table["metadata"]]) == expected

    site.ok("untier", "orders")
    assert site.sql("TABLE orders ORDER BY id") == site.sql("TABLE plain ORDER BY id")


@pytest.mark.parametrize("state", ["missing", "empty mount point", "empty lake"])
def test_an_absent_lake_is_never_taken_for_an_empty_one(site, tmp_path, state):
    site.sql("INSERT INTO orders VALUES (-1, 'newer', '', %s)", (NOW + timedelta(days=400),))
    site.sql("INSERT INTO plain SELECT * FROM orders WHERE id = -1")
    units = site.sql("SELECT * FROM tiering.unit WHERE tier = 'cold' ORDER BY begin_at")
    away = site.lake.rename(tmp_path / "away")
    if state == "empty mount point":
        site.lake.mkdir()
    elif state == "empty lake":
        site.ok("lake", "init", site.lake)

    # An operator who has declared the lake lost may install, and accept the loss.
    for words in NEED_THE_LAKE if state != "empty lake" else [*NEED_THE_LAKE[1:3], *NEED_THE_LAKE[4:6], ERASE]:
        ran = site.tiering(*words)
        assert ran.code == 1, (words, ran)
        assert state == "empty lake" or "Mount the lake's disk" in ran.err + ran.out, (words, ran)
    assert state == "empty lake" or list(site.directory.glob("lake/*")) == []
    assert site.sql("SELECT * FROM tiering.unit WHERE tier = 'cold' ORDER BY begin_at") == units

    shutil.rmtree(site.lake, ignore_errors=True)
    away.rename(site.lake)
    if state == "empty lake":
        site.ok("reconcile")
    site.ok(*NEED_THE_LAKE[1])
    assert site.count_hot() == 1
    site.assert_complete()


def test_a_lost_directory_is_restored_with_the_commands_in_the_manual(site, tmp_path):
    site.configure(backup_dir=tmp_path / "backups")
    follow(site, refusal_of(site, "backup", "lake"), "backups", "init")
    site.ok("backup", "lake")
    shutil.rmtree(site.lake)

    page = (Path(__file__).parents[2] / "docs/reference/servers.md").read_text()
    commands = page.partition("If the directory is lost")[2].split("```")[1].splitlines()[1:]
    for command in commands:
        site.ok(*shlex.split(command.replace("/mnt/archive/lake", shlex.quote(str(site.lake))), comments=True)[1:])
    assert sweep_later(site).code == 0
    site.assert_complete()
    site.ok("fsck", "--deep")


def test_after_an_uninstall_the_hint_names_the_directory_to_delete(site):
    site.ok("untier", "orders")
    site.ok("uninstall", "--yes")
    assert f"delete the directory {site.lake} instead" in refusal_of(site, "install")
    shutil.rmtree(site.lake)
    site.ok("install")
    assert site.archive().code == 0
    site.assert_complete()


def test_a_real_mount_that_fills_up_and_disappears_loses_nothing(fresh_settings, tmp_path):
    with mounted(tmp_path / "disk", "1m") as disk:
        site = DirectoryInstallation.create(fresh_settings, tmp_path, disk / "lake")
        site.ok("install")
        filler = disk / "filler"
        failures = 0
        # The disk fills up at each write of a move in turn, since a file takes at least one page.
        for pages in range(100):
            filler.unlink(missing_ok=True)
            filler.write_bytes(bytes(max(0, shutil.disk_usage(disk).free - pages * 4096)))
            ran = site.archive()
            site.assert_complete()
            if ran.code == 0:
                break
            assert "no space left on device" in ran.err + ran.out, ran
            failures += 1
        assert failures >= 3
        assert site.count_hot() == 1
        filler.unlink()
        with mounted(disk, "1m"):  # hides the lake, as an unmounted disk does
            assert site.tiering("install").code == sweep_later(site).code == 1
            assert list(disk.iterdir()) == []
        assert sweep_later(site).code == 0
        site.assert_complete()
        site.ok("fsck", "--deep")


def test_a_renamed_project_is_refused_until_the_hint_is_followed(site, tmp_path):
    site.ok("compact")
    site.directory = site.directory.rename(tmp_path / "renamed, 项目")
    hint = site.tiering("query", "SELECT * FROM orders").err
    assert "write its new path in TIERING_LAKE" in hint

    site.configure(lake=site.directory / "lake")
    files = sorted(site.lake.rglob("*.parquet"))
    for ran in (sweep_later(site), site.tiering(*ERASE), site.tiering("query", "SELECT * FROM orders")):
        assert (ran.code, "`tiering reconcile`" in ran.err) == (1, True), ran
    assert sorted(site.lake.rglob("*.parquet")) == files

    site.ok(*printed_command(hint, "reconcile"))
    site.assert_complete()
    erase_buyer(site)
    assert sweep_later(site).code == 0
    site.assert_complete()
    site.ok("fsck", "--deep")


@pytest.mark.parametrize(("key", "reason"), [("lock: true", "Object Lock"), ("storage: {STANDARD_IA: 1y}", "classes")])
def test_a_policy_that_needs_s3_is_refused_before_anything_is_touched(new_site, key, reason):
    site = new_site
    site.set_policy(("subject: buyer", key))
    ran = site.tiering("install")
    assert (ran.code, reason in ran.err) == (1, True), ran
    assert not site.lake.exists()
    assert site.sql("SELECT to_regnamespace('tiering')") == [(None,)]

    site.set_policy()
    site.ok("install")
    assert "is a directory" in site.tiering("lake", "register", "athena").err
    site.set_policy(("subject: buyer", key))
    ran = site.archive()
    assert (ran.code, reason in ran.err) == (1, True), ran
    assert site.sql("SELECT count(*) FROM tiering.move") == [(0,)]


def test_a_path_is_recorded_whatever_the_clients_encoding_or_is_refused(new_site, stack):
    [(database,)] = new_site.sql("SELECT current_database()")
    new_site.sql(f"ALTER DATABASE {database} SET client_encoding = LATIN1")
    new_site.ok("install")
    assert new_site.archive().code == 0
    new_site.assert_complete()

    new_site.sql(f"CREATE DATABASE {database}_latin TEMPLATE template0 ENCODING LATIN1 LOCALE 'C' LOCALE_PROVIDER libc")
    try:
        new_site.configure(hot_pg_url=stack.postgres.url(f"{database}_latin"), lake=new_site.directory / "second")
        assert "a path of ASCII characters" in new_site.tiering("install").err
        assert not new_site.lake.exists()
    finally:
        new_site.configure(hot_pg_url=stack.postgres.url(database))
        new_site.sql(f"DROP DATABASE {database}_latin WITH (FORCE)")


def test_one_setting_names_a_bucket_and_no_files_bucket_is_created(new_site, fresh_settings, stack, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", fresh_settings.s3_url)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", fresh_settings.s3_access_key.get_secret_value())
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", fresh_settings.s3_secret_key.get_secret_value())
    new_site.configure(lake=f"s3://{fresh_settings.lake_bucket}/a/b", files_bucket="never-created")
    # In a process of its own, because a process looks for AWS's credentials only once.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    for words in (["install"], ["run", "to-cold", "--at", NOW.isoformat()]):
        subprocess.run([sys.executable, "-m", "tiering.cli", *words], cwd=new_site.directory, env=variables, check=True)
    assert new_site.count_hot() == 1
    new_site.reach_s3(fresh_settings)
    new_site.assert_complete()
    assert "never-created" not in new_site.tiering("doctor", "--json").out
    assert "never-created" not in [bucket["Name"] for bucket in stack.s3.client().list_buckets()["Buckets"]]


def test_doctor_finds_no_fault_in_a_table_before_the_first_install(new_site):
    remarks = new_site.tiering("doctor", "--json").json["remarks"]
    assert {remark["verdict"] for remark in remarks if remark["server"] == "public.orders"} == {"ok"}


def test_a_move_to_a_bucket_is_resumed_after_a_kill_in_each_phase(site, fresh_settings):
    site.ok("compact")
    site.reach_s3(fresh_settings)
    old_lake = site.lake
    target = f"s3://{fresh_settings.lake_bucket}/moved"
    kills = [
        (("open", ".parquet", "3"), MovePhase.COPYING),
        (("os.rename", ".tiering-move.new", "1"), MovePhase.SEALED),
        (("os.rename", ".tiering-move.new", "2"), MovePhase.COPIED),
        (("os.rename", ".env.new", "1"), MovePhase.COPIED),
    ]
    for point, phase in kills:
        kill_move(site, target, point)
        assert LakeDirectory(old_lake).read_move().phase is phase
        swept = sweep_later(site)
        assert (swept.code == 0) == (phase is MovePhase.COPYING), swept
        if phase is not MovePhase.COPYING and site.lake == old_lake:
            assert printed_command(swept.err, "move") == ["lake", "move", target]
    site.ok("lake", "move", target)

    assert site.setting("lake") == target
    site.configure(lake=old_lake)
    assert "has moved to" in site.tiering("reconcile").err
    site.configure(lake=target)
    shutil.rmtree(old_lake)
    site.assert_complete()
    erase_buyer(site)
    assert sweep_later(site).code == 0
    site.assert_complete()
    site.ok("fsck", "--deep")


@pytest.mark.parametrize("phase", MovePhase)
def test_a_resumed_move_leaves_another_lake_at_its_target_alone(site, neighbour, tmp_path, phase):
    old_lake = site.lake
    target = tmp_path / "target"
    interrupt_first_move(site, target, phase)
    shutil.rmtree(target)
    neighbour.ok("install")
    assert neighbour.archive().code == 0
    neighbour.ok("lake", "move", target)
    files = read_files(target)

    refusal = refusal_of(site, "lake", "move", target)
    assert (read_files(target), site.lake) == (files, old_lake)
    neighbour.assert_complete()
    if phase is MovePhase.COPIED:
        assert f"delete the file {old_lake / '.tiering-move'}," in refusal
        (old_lake / ".tiering-move").unlink()
        follow(site, refusal, "reconcile")
    site.ok("lake", "move", tmp_path / "another target")
    site.assert_complete()


def test_a_resumed_move_leaves_an_installation_in_its_unfinished_prefix_alone(site, neighbour, fresh_settings):
    target = f"s3://{fresh_settings.lake_bucket}/moved"
    site.reach_s3(fresh_settings)
    kill_move(site, target, ("open", ".parquet", "1"))
    bucket = open_unguarded_bucket(fresh_settings, target.removeprefix("s3://"))
    bucket.delete([stat.key for stat in LakeDirectory(site.lake).list()])  # the move's token stays
    neighbour.reach_s3(fresh_settings)
    neighbour.configure(lake=target)
    neighbour.ok("install")
    assert neighbour.archive().code == 0
    objects = list(bucket.list())

    assert "another installation" in refusal_of(site, "lake", "move", target)
    assert list(bucket.list()) == objects
    neighbour.assert_complete()


@pytest.mark.parametrize("phase", [MovePhase.COPYING, MovePhase.SEALED])
def test_a_move_starts_again_if_its_unfinished_copy_was_removed(site, tmp_path, phase):
    old_lake = site.lake
    interrupt_first_move(site, tmp_path / "target", phase)
    shutil.rmtree(tmp_path / "target")
    site.ok("lake", "move", tmp_path / "target")
    shutil.rmtree(old_lake)
    assert sweep_later(site).code == 0
    site.assert_complete()
    site.ok("fsck", "--deep")


def test_a_move_stops_if_its_target_is_replaced_between_two_passes(site, tmp_path):
    target = LakeDirectory(tmp_path / "target")
    remaining = [len([stat for stat in LakeDirectory(site.lake).list() if not stat.key.startswith("_owner/")])]

    def replace_after_the_first_pass(count):
        remaining[0] -= count
        if remaining == [0]:
            shutil.rmtree(target.root)
            target.initialize()
            (target.root / "theirs").write_text("their only copy")

    with site.entered(), open_current_stores() as stores, pytest.raises(errors.NotOwner):
        copy_lake(stores, target, "test", replace_after_the_first_pass)
    assert [stat.key for stat in target.list()] == ["theirs"]


def test_a_move_accepts_a_relative_path(site):
    site.ok("lake", "move", "lake2")
    assert site.lake == site.directory / "lake2"
    site.assert_complete()


def test_what_is_erased_during_a_move_does_not_reach_the_target(site, tmp_path):
    target = LakeDirectory(tmp_path / "new lake")
    remaining = [len([stat for stat in LakeDirectory(site.lake).list() if not stat.key.startswith("_owner/")])]

    def erase_after_the_first_pass(count):
        remaining[0] -= count
        if remaining == [0]:
            erase_buyer(site)

    with site.entered(), open_current_stores() as stores:
        copy_lake(stores, target, "test", erase_after_the_first_pass)
    site.ok("lake", "move", target.root)
    assert site.sql("SELECT count(*) FROM plain WHERE buyer = 'buyer-1'") == [(0,)]
    site.assert_complete()
    site.ok("erase", "--user", "buyer-1", "--verify")
    on_disk = duckdb.execute("SELECT DISTINCT buyer FROM read_parquet($1)", [f"{target.root}/lake/**/*.parquet"])
    assert ("buyer-1",) not in on_disk.fetchall()


def test_a_move_refuses_a_used_target_and_a_damaged_file(site, fresh_settings, stack, tmp_path):
    site.reach_s3(fresh_settings)
    bucket = fresh_settings.lake_bucket
    stack.s3.client().put_object(Bucket=bucket, Key="used/mine", Body=b"mine")
    assert "not empty" in site.tiering("lake", "move", f"s3://{bucket}/used").err
    assert [entry["Key"] for entry in stack.s3.client().list_objects_v2(Bucket=bucket)["Contents"]] == ["used/mine"]
    assert "overlaps" in site.tiering("lake", "move", site.lake / "inside").err

    file = next(site.lake.rglob("*.parquet"))
    data = file.read_bytes()
    file.write_bytes(data[::-1])
    assert "is damaged" in site.tiering("query", "SELECT * FROM orders").err
    assert "sha256" in site.tiering("lake", "move", tmp_path / "new").err
    file.write_bytes(data)
    site.assert_complete()
