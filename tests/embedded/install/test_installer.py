"""The installer against a mirror on loopback: every fault is survived, or ends in one line with cause and remedy."""

from __future__ import annotations

import json
import os
import pty
import shutil
import signal
import site
import subprocess
import sys
import threading
import venv
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.wait import run_program, wait_until
from tiering.cli.commands import run
from tiering.embedded.errors import StackError
from tiering.embedded.install import (
    NOTICE,
    Unavailable,
    check_cpu,
    download_to,
    find_installed,
    install_servers,
    verify_servers,
)
from tiering.embedded.install.lock import LOCKS, read_lock
from tiering.embedded.ports import choose_port
from tiering.errors import SettingsError

PROJECT = Path(__file__).parents[3]
COMMAND = [sys.executable, "-m", "tiering.cli", "servers", "install"]


def quiet(kind, text):
    pass


def assert_works(directory):
    """The programs run, know their final path, and match their hashes."""
    assert directory == find_installed()
    assert subprocess.check_output([directory / "postgres"], text=True).splitlines()[1] == str(directory.parent)
    assert verify_servers(quiet).damaged == []
    assert not (directory.parent.parent / "staging").exists()


def assert_refused(kind, cause, remedy):
    with pytest.raises(StackError) as caught:
        install_servers(quiet)
    error = caught.value
    assert (type(error), cause in error.cause, remedy in error.hint) == (kind, True, True), str(error)
    assert "\n" not in str(error)
    assert find_installed() is None
    return error


def test_it_installs_once_and_reports_size_and_licences_once(mirror):
    reports = []
    assert find_installed() is None
    assert mirror.requests == []
    directory = install_servers(lambda *report: reports.append(report))
    assert_works(directory)
    assert not (directory.parent / "script-was-run").exists()
    (notice,) = (text for kind, text in reports if kind == NOTICE)
    assert "mongodb 8.0.1 (licence: Licence-of-mongodb)" in notice
    assert " MB " in notice
    before = (len(reports), len(mirror.requests))
    assert install_servers(lambda *report: reports.append(report)) == directory
    assert (len(reports), len(mirror.requests)) == before


@pytest.mark.slow
def test_programs_that_are_left_out_are_downloaded_when_they_are_needed(mirror):
    directory = install_servers(quiet, without=["mongod", "redis-server"])
    assert (mirror.offsets(mirror.mongo), mirror.offsets(mirror.redis)) == ([], [])
    assert (find_installed("postgres"), find_installed("mongod"), find_installed()) == (directory, None, None)
    (directory / "initdb").unlink()
    assert verify_servers(quiet, repair=True).damaged == ["bin/initdb"]
    running = (directory / "postgres").stat().st_ino
    assert install_servers(quiet, without=["mongod"]) == directory
    assert (find_installed("redis-server"), mirror.offsets(mirror.mongo)) == (directory, [])
    assert_works(install_servers(quiet))
    assert (directory / "postgres").stat().st_ino == running
    assert mirror.offsets(mirror.postgres) == [0]


def test_a_path_with_spaces_and_chinese_characters(mirror, place, monkeypatch):
    monkeypatch.delenv("TIERING_SERVERS_DIR")
    monkeypatch.setenv("XDG_CACHE_HOME", str(place / "my 缓存 #1 100%"))
    directory = install_servers(quiet)
    assert directory.is_relative_to(place / "my 缓存 #1 100%" / "tiering" / "servers")
    assert_works(directory)


def test_without_a_network_the_error_names_the_mirror_and_hides_its_secrets(mirror, monkeypatch):
    monkeypatch.setenv("TIERING_SERVERS_MIRROR", f"http://me:s3cret@127.0.0.1:{choose_port(set())}/t/t0ken/conda-forge")
    error = assert_refused(Unavailable, "cannot connect to 127.0.0.1", "TIERING_SERVERS_MIRROR")
    assert "s3cret" not in str(error)
    assert "t0ken" not in str(error)


def test_cut_and_stalled_downloads_are_resumed(mirror, monkeypatch):
    monkeypatch.setenv("TIERING_SERVERS_TIMEOUT_SECONDS", "1")
    mirror.faults = {mirror.mongo: ["cut"] * 5, mirror.postgres: ["stall", 503], mirror.redis: ["cut", "no ranges"]}
    assert_works(install_servers(quiet))
    assert set(mirror.offsets(mirror.mongo)) == {0, 3000, 6000, 9000, 12_000, 15_000}
    assert set(mirror.offsets(mirror.postgres)) == {0, 12_000}


def test_unresponsive_mirror_times_out(mirror, monkeypatch):
    monkeypatch.setenv("TIERING_SERVERS_TIMEOUT_SECONDS", "1")
    mirror.faults = {mirror.mongo: ["silence"] * 9}
    assert_refused(Unavailable, "sent nothing for 1 s", "again")


@pytest.mark.slow
def test_a_damaged_archive_is_downloaded_again_and_never_unpacked(mirror, place):
    mirror.faults = {mirror.mongo: ["damage"] * 3}
    assert_refused(StackError, "SHA-256", "TIERING_SERVERS_MIRROR")
    assert not list((place / "cache").glob("**/mongo*"))
    assert_works(install_servers(quiet))


def test_a_damaged_cache_is_found_and_repaired(mirror, place, capsys):
    prefix = install_servers(quiet).parent
    intact = (prefix / "bin" / "mongod").stat().st_ino
    (prefix / "share/mongodb/data").write_bytes(b"changed")
    shutil.rmtree(prefix / "share/postgresql")
    (prefix / "bin/initdb").chmod(0o644)
    archive = place / "cache/archives" / Path(mirror.mongo).name
    archive.write_bytes(bytes(archive.stat().st_size))
    mirror.requests.clear()
    assert run(["servers", "verify", "--json"]) == 3
    damaged = json.loads(capsys.readouterr().out)["damaged"]
    assert damaged == ["bin/initdb", "share/mongodb/data", "share/postgresql/data"]
    assert run(["servers", "verify", "--repair"]) == 0
    assert "3 repaired" in capsys.readouterr().out
    assert mirror.requests == [(mirror.mongo, 0)]
    assert (prefix / "bin" / "mongod").stat().st_ino == intact
    assert_works(prefix / "bin")


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["bin/mongod", "tiering-manifest.json"])
def test_an_incomplete_installation_is_completed_without_network(mirror, lost):
    directory = install_servers(quiet)
    (directory.parent / lost).unlink()
    mirror.requests.clear()
    assert find_installed() is None
    assert_works(install_servers(quiet))
    assert mirror.requests == []


@pytest.mark.slow
def test_concurrent_first_starts_download_once(mirror):
    mirror.faults = {mirror.mongo: ["stall"]}
    waiting = threading.Semaphore(0)
    with subprocess.Popen([*COMMAND, "--json"], stdout=subprocess.PIPE) as first, ThreadPoolExecutor(2) as pool:
        try:
            wait_until(lambda: mirror.offsets(mirror.mongo), "the first download")
            others = [
                pool.submit(install_servers, lambda _, text: "waiting" in text and waiting.release()) for _ in range(2)
            ]
            for _ in others:
                wait_until(lambda: waiting.acquire(blocking=False), "an installer that waits")
        finally:
            mirror.released.set()
        directory = Path(json.load(first.stdout)["directory"])
    assert [other.result() for other in others] == [directory, directory]
    assert_works(directory)
    assert sorted(file for file, offset in mirror.requests if offset == 0) == sorted(mirror.packages)


@pytest.mark.slow
def test_killed_while_downloading_and_while_unpacking(mirror, place):
    mirror.faults = {mirror.mongo: ["stall"]}
    part = place / "cache/archives" / f"{Path(mirror.mongo).name}.part"
    with subprocess.Popen(COMMAND) as process:
        try:
            wait_until(lambda: part.exists() and part.stat().st_size, "a partial download")
        finally:
            process.kill()
    kept = part.stat().st_size
    assert find_installed() is None
    # It kills itself once py-rattler's process exists, which lives on and still writes to the staging directory.
    script = """if True:
        import os, psutil, threading
        from tiering.embedded.install import install_servers
        def kill():
            while not any(child.name().startswith("python") and "link" in child.cmdline()
                          for child in psutil.Process().children()):
                pass
            os.kill(os.getpid(), 9)
        install_servers(lambda _, text: text == "unpacking" and threading.Thread(target=kill, daemon=True).start())
    """
    assert run_program([sys.executable, "-c", script]).returncode == -signal.SIGKILL
    assert mirror.offsets(mirror.mongo) == [0, kept]
    assert find_installed() is None
    assert_works(install_servers(quiet))


def test_too_little_space_is_found_before_downloading(mirror, place):
    lock = mirror.lock()
    huge = replace(lock.packages[0], size=shutil.disk_usage(place).total)
    (place / "lock.json").write_text(replace(lock, packages=(huge, *lock.packages[1:])).text())
    assert_refused(StackError, "of free disk space", "TIERING_SERVERS_DIR")
    assert mirror.requests == []


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes_max", [10_000, 100_000], ids=["downloading", "unpacking"])
def test_a_write_that_fails_as_on_a_full_disk(mirror, place, size_bytes_max):
    mirror.add("mongodb", "8.0.1", padding_bytes=200_000)
    (place / "lock.json").write_text(mirror.lock().text())
    limit = f"import resource as r; r.setrlimit(r.RLIMIT_FSIZE, ({size_bytes_max},) * 2)"
    script = f"{limit}; from tiering.cli.commands import run; raise SystemExit(run(['servers', 'install']))"
    done = run_program([sys.executable, "-B", "-c", script])
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    assert "TIERING_SERVERS_DIR" in done.stderr.splitlines()[-1]
    assert "File too large" in done.stderr.splitlines()[-1]
    assert {path.name for path in (place / "cache").iterdir()} == {"archives", "install.lock"}
    assert_works(install_servers(quiet))


@pytest.mark.slow
def test_an_unwritable_home_falls_back_to_the_python_environment(mirror, place, monkeypatch):
    """Root can write to any directory, so this home is a file."""
    (place / "home").touch()
    monkeypatch.setenv("HOME", str(place / "home"))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(PROJECT), *site.getsitepackages()]))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.delenv("TIERING_SERVERS_DIR")
    venv.create(place / "env", symlinks=True)
    done = run_program([place / "env/bin/python", *COMMAND[1:], "--json"])
    assert done.returncode == 0, done.stderr
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(place / "env/share/tiering/servers"))
    assert_works(Path(json.loads(done.stdout)["directory"]))


def test_a_cache_that_cannot_be_used(mirror, place, monkeypatch):
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(place / "lock.json" / "cache"))
    assert_refused(StackError, "cannot write to", "TIERING_SERVERS_DIR")
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(place / ("long" * 50)))
    assert_refused(StackError, "the limit is 200", "shorter path")
    assert mirror.requests == []


@pytest.mark.parametrize(("change", "cause"), [({"glibc": "99.0"}, "glibc 99.0"), ({"platform": "aix-ppc"}, "aix-ppc")])
def test_packages_for_another_system_are_unavailable(mirror, place, change, cause):
    (place / "lock.json").write_text(replace(mirror.lock(), **change).text())
    assert_refused(Unavailable, cause, "TIERING_")
    assert mirror.requests == []


def test_only_an_x86_cpu_without_avx_is_refused(place):
    cpuinfo = place / "cpuinfo"
    check_cpu(cpuinfo)  # macOS has no such file
    for line in ("flags\t\t: fpu sse4_2 avx avx2", "Features\t: fp asimd"):
        cpuinfo.write_text(f"processor\t: 0\n{line}\n")
        check_cpu(cpuinfo)
    cpuinfo.write_text("processor\t: 0\nflags\t\t: fpu sse4_2 hypervisor\n")
    with pytest.raises(StackError, match="MongoDB: this CPU has no AVX.*HINT.*TIERING_HOT_MONGO_URL"):
        check_cpu(cpuinfo)


@pytest.mark.slow
def test_a_missing_file_is_solved_within_the_major_version_also_for_an_offline_folder(mirror, place, monkeypatch):
    del mirror.packages[mirror.mongo]
    mirror.add("mongodb", "8.3.0")
    assert_refused(Unavailable, "mongodb", "TIERING_SERVERS_MIRROR")
    mirror.add("mongodb", "8.0.2")
    mirror.add("postgresql", "19.0")
    mirror.login = b"me:s3cret"
    monkeypatch.setenv("TIERING_SERVERS_MIRROR", mirror.url.replace("//", "//me:s3cret@"))
    download_to(place / "usb", quiet)
    for cache, archives in (("cache", ""), ("offline", str(place / "usb"))):
        monkeypatch.setenv("TIERING_SERVERS_DIR", str(place / cache))
        monkeypatch.setenv("TIERING_SERVERS_ARCHIVES", archives)
        reports = []
        directory = install_servers(lambda *report, reports=reports: reports.append(report))
        assert_works(directory)
        assert any(kind == NOTICE and "using postgresql 18.1" in text and "8.0.2" in text for kind, text in reports)
        assert "v8.0.2" in subprocess.check_output([directory / "mongod"], text=True)


def test_without_a_lock_file_the_servers_are_solved_once(mirror, place, monkeypatch):
    def install(*options):
        done = run_program([*COMMAND, *options], place, os.environ)
        assert done.returncode == 0, done.stderr
        return " ".join((done.stdout + done.stderr).split())

    shutil.copytree(PROJECT / "tiering", place / "tiering", ignore=shutil.ignore_patterns("locks", "*.nb?"))
    monkeypatch.delenv("TIERING_SERVERS_LOCK")
    mirror.add("postgresql", "19.0")
    first_output = install()
    assert "has no lock file: solving" in first_output
    assert "installing postgresql 18.1" in first_output

    mirror.add("postgresql", "18.2")
    assert "downloading postgresql 18.1" in install("--download-to", "usb")
    mirror.requests.clear()
    assert "installing" not in install()
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(place / "offline"))
    monkeypatch.setenv("TIERING_SERVERS_ARCHIVES", "usb")
    assert "installing postgresql 18.1" in install()
    assert mirror.requests == []


def test_an_offline_folder_needs_no_network(mirror, place, monkeypatch):
    assert run(["servers", "install", "--download-to", "usb stick"]) == 0
    assert find_installed() is None
    mirror.requests.clear()
    (place / ".env").write_text("TIERING_SERVERS_ARCHIVES='usb stick'\n")
    archive = place / "usb stick" / Path(mirror.redis).name
    content = archive.read_bytes()
    archive.write_bytes(content[::-1])
    assert_refused(StackError, f"{archive.name} is damaged", "--download-to")
    archive.unlink()
    assert_refused(StackError, f"{archive.name} is missing", "--download-to")
    archive.write_bytes(content)
    assert_works(install_servers(quiet))
    assert mirror.requests == []


def test_the_command_writes_a_lock(mirror, place, capsys):
    assert run(["servers", "lock", "new.json", "--json"]) == 0
    assert read_lock(place / "new.json") == mirror.lock()
    assert json.loads(capsys.readouterr().out)["download_bytes"] == mirror.lock().size
    assert run(["servers", "lock", "new.json", "--platform", "win-64"]) == 2
    assert run(["servers", "verify"]) == 1
    assert "tiering servers install" in capsys.readouterr().err


@pytest.mark.slow
def test_a_terminal_shows_a_bar(mirror):
    reader, writer = pty.openpty()
    script = "from tiering.embedded.install import install_servers; install_servers(print)"
    try:
        done = subprocess.run([sys.executable, "-c", script], stdout=subprocess.PIPE, stderr=writer, check=True)
    finally:
        os.close(reader)
        os.close(writer)
    assert b"[####################] downloaded" in done.stdout


def test_malformed_settings_are_named(mirror, place, monkeypatch):
    (place / "lock.json").write_text(mirror.lock().text().replace("/mongodb-", "/../mongodb-"))
    with pytest.raises(StackError, match="not a lock file.*tiering servers lock"):
        install_servers(quiet)
    monkeypatch.setenv("TIERING_SERVERS_MIRROR", "me:s3cret@mirror/conda-forge")
    with pytest.raises(SettingsError, match="TIERING_SERVERS_MIRROR") as caught:
        install_servers(quiet)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("file", sorted(LOCKS.glob("*.json")), ids=lambda file: file.stem)
def test_a_shipped_lock_names_no_host_and_has_the_redis_of_the_containers(file):
    lock = read_lock(file)
    versions = {package.name: package.version for package in lock.servers}
    assert (lock.platform, lock.text()) == (file.stem, file.read_text())
    assert "://" not in file.read_text()
    assert versions.keys() >= {"postgresql", "redis-server", "mongodb"}
    series = versions["redis-server"].rpartition(".")[0]  # the containers follow the security fixes of a series
    for manifest in ("compose.yaml", "kubernetes/stores/redis.yaml"):
        assert f" redis:{series}\n" in (PROJECT / "infra" / manifest).read_text()
