"""The background services: one that fails is restarted without affecting the others."""

import subprocess
import sys
import threading

import pytest

from deployments.runtime.memory import clean_file_mappings
from deployments.runtime.services import NAMES, SupervisedService, make_service
from tests.deployments.projects import PROTECTED, SHIPPED
from tests.support.wait import wait_until
from tiering.errors import StoreUnavailable
from tiering.process.service import Service

SMAPS = """\
7f0000000000-7f0000001000 r-xp 00000000 fd:00 12 /usr/lib/libone.so
Rss:                   4 kB
Anonymous:             0 kB
7f0000002000-7f0000003000 r--p 00001000 fd:00 12 /usr/lib/a name with blanks.so
Anonymous:             4 kB
7f0000004000-7f0000005000 rw-p 00002000 fd:00 12 /usr/lib/libone.so
Anonymous:             0 kB
7f0000006000-7f0000007000 r-xp 00000000 00:00 0 [vdso]
Anonymous:             0 kB
7f0000008000-7f000000a000 r--p 00003000 fd:00 12 /usr/lib/two words.so
Anonymous:             0 kB
"""


class Failing:
    """A service that fails twice, in different ways, and then works."""

    def __init__(self, begun):
        self.begun = begun

    def run(self, stop):
        self.begun.append(len(self.begun))
        if len(self.begun) == 1:
            raise StoreUnavailable("stream", "the log", "the server went away")
        if len(self.begun) == 2:
            raise ZeroDivisionError
        stop.wait()


def test_failed_service_is_restarted_and_logs_the_cause(tmp_path):
    begun = []
    stop = threading.Event()
    log = tmp_path / "it.log"
    service = SupervisedService("it", lambda name, log: Failing(begun), log)
    thread = threading.Thread(target=service.run, args=(stop, (0.01, 1.0)), daemon=True)
    thread.start()
    wait_until(lambda: len(begun) == 3, "the service to be started a third time")
    stop.set()
    thread.join()
    logged = log.read_text()
    assert "the server went away; restarting in" in logged
    assert "ZeroDivisionError" in logged
    assert len(begun) == 3


def test_service_logs_to_stderr_without_a_log_directory(capsys):
    class Ending:
        def run(self, stop):
            stop.set()
            log("one\ntwo")

    log = None

    def make(name, given):
        nonlocal log
        log = given
        return Ending()

    SupervisedService("heartbeat", make, None).run(threading.Event())
    assert capsys.readouterr().err.splitlines()[0].endswith(" heartbeat: one")


def test_only_clean_file_mappings_are_released():
    assert [begin for begin, _ in clean_file_mappings(SMAPS)] == [0x7F0000000000, 0x7F0000008000]


@pytest.mark.slow
def test_process_works_after_releasing_memory():
    program = """if True:
        import pyarrow, pyarrow.compute as pc, sqlite3, ssl
        from deployments.runtime.memory import release_memory
        before = pc.sum(pyarrow.array(range(100_000))).as_py()
        release_memory()
        print(before == pc.sum(pyarrow.array(range(100_000))).as_py(), bool(ssl.create_default_context()))
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "True"]


@pytest.mark.parametrize("name", NAMES)
def test_each_service_can_be_created(name, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for variable, value in {
        "HOT_PG_URL": "postgresql://nobody@127.0.0.1:1/none",
        "WARM_PG_URL": "postgresql://nobody@127.0.0.1:1/none",
        "HOT_MONGO_URL": "mongodb://127.0.0.1:1/none",
        "S3_URL": "http://127.0.0.1:1",
        "BACKUP_KEY": "A" * 43 + "=",
    }.items():
        monkeypatch.setenv(f"TIERING_{variable}", value)
    assert isinstance(make_service(name, print), Service)


@pytest.mark.parametrize(("policy", "count"), [(SHIPPED, 1), (PROTECTED, 0)], ids=["asked for", "not asked for"])
def test_archiver_without_a_url_says_so_if_the_policy_asks_for_it(derived, policy, count):
    derived(policy, without=["hot_mongo_url"])
    said = []
    stop = threading.Event()
    stop.set()
    make_service("mongodb-log", said.append).run(stop)
    assert ["no URL is set" in line for line in said] == [True] * count
