"""A lake on Azurite: the commands, other readers, refusals, a move from a directory, kills, and a large time range."""

import io
import os
import random
import secrets
import signal
from contextlib import closing
from dataclasses import replace

import pyarrow.parquet as pq
import pytest
from pyiceberg.table import StaticTable

from tests.suites.hints.following import refusal_of
from tests.support.children import Child
from tests.support.memory import run_in_bounded_memory
from tests.support.seeds import choose_seed
from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.directory_lake import ERASE, DirectoryInstallation, sweep_later
from tests.support.setups.installation import NOW, Installation
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

KILLS = int(os.environ.get("N") or 6)
GIGABYTES = float(os.environ.get("GB") or 0)
LOCKS = """SELECT pid FROM pg_locks JOIN pg_database d ON d.oid = database
           WHERE datname = current_database() AND locktype = 'advisory'"""


@pytest.fixture
def container():
    return f"test-{secrets.token_hex(6)}"


@pytest.fixture
def new_site(azurite, container, fresh_settings, tmp_path):
    site = DirectoryInstallation.create(fresh_settings, tmp_path, azurite.address(f"{container}/shop"))
    site.configure(azure_connection_string=azurite.login)
    return site


@pytest.fixture
def site(new_site):
    new_site.ok("install")
    assert new_site.archive().code == 0
    assert new_site.count_hot() == 1
    return new_site


def read_blobs(azurite, container, column):
    """Return a column of all data files, as Microsoft's client and PyArrow read them."""
    client = azurite.container(container)
    values = []
    for name in client.list_blob_names(name_starts_with="shop/lake/"):
        values += pq.read_table(io.BytesIO(client.download_blob(name).readall()))[column].to_pylist()
    return values


def add_random_orders(site, month, count):
    """Add orders of 32 KB each, which do not compress."""
    site.sql(
        """CREATE EXTENSION IF NOT EXISTS pgcrypto;
           INSERT INTO orders
           SELECT %(first)s + n, 'bulk',
                  (SELECT string_agg(encode(gen_random_bytes(1008), 'base64'), '') FROM generate_series(n, n + 23)),
                  timestamptz '2020-01-02Z' + %(month)s * interval '1 month'
           FROM generate_series(1, %(count)s) n""",
        {"first": (month + 1) * 1_000_000, "month": month, "count": count},
    )


def test_rows_are_moved_erased_and_read_by_pyiceberg(site, azurite, container):
    site.ok("compact")
    assert "buyer-1" in read_blobs(azurite, container, "buyer")
    assert "soft delete" in " ".join(site.ok(*ERASE).out.split())
    site.sql("DELETE FROM plain WHERE buyer = 'buyer-1'")
    assert sweep_later(site).code == 0
    assert "buyer-1" not in read_blobs(azurite, container, "buyer")
    site.assert_complete()
    site.ok("fsck", "--deep")
    site.ok("scrub")
    doctor = site.tiering("doctor", "--json")
    remarks = [remark for remark in doctor.json["remarks"] if remark["server"].startswith(("s3", "azure"))]
    assert {(remark["server"].partition("/")[0], remark["verdict"]) for remark in remarks} == {("azure", "ok")}
    assert azurite.key not in doctor.out

    [table] = site.ok("lake", "tables", "--json").json["tables"]
    reader = StaticTable.from_metadata(table["metadata"], {"adls.connection-string": azurite.login})
    scanned = [(row["id"], row["note"]) for row in reader.scan().to_arrow().sort_by("id").to_pylist()]
    assert scanned == site.sql("SELECT id, note FROM plain WHERE id > 0 ORDER BY id")

    site.ok("untier", "orders")
    assert site.sql("TABLE orders ORDER BY id") == site.sql("TABLE plain ORDER BY id")


@pytest.mark.parametrize(("key", "reason"), [("lock: true", "Object Lock"), ("storage: {STANDARD_IA: 1y}", "classes")])
def test_a_policy_that_needs_s3_is_refused_before_anything_is_touched(new_site, azurite, container, key, reason):
    new_site.set_policy(("subject: buyer", key))
    assert reason in refusal_of(new_site, "install")
    assert not azurite.container(container).exists()
    assert new_site.sql("SELECT to_regnamespace('tiering')") == [(None,)]


def test_a_wrong_container_is_never_taken_for_an_empty_lake(site, azurite):
    units = site.sql("SELECT * FROM tiering.unit ORDER BY begin_at")
    right = site.setting("lake")
    site.configure(lake=azurite.address("mistyped/shop"))
    for words in (("sweep",), ("query", "SELECT count(*) FROM orders"), ("reconcile",), ERASE):
        assert site.tiering(*words).code in (1, 3), words
    assert site.sql("SELECT * FROM tiering.unit ORDER BY begin_at") == units
    site.configure(lake=right)
    site.assert_complete()


def test_messages_about_azure_name_neither_a_bucket_nor_s3(new_site, azurite, container):
    created = new_site.ok("install")
    assert f"Created the Azure location abfss://{container}@" in " ".join((created.out + created.err).split())
    assert new_site.archive().code == 0
    new_site.configure(azure_connection_string=replace(azurite, key="d3Jvbmc=").login)
    refused = new_site.tiering("query", "SELECT sum(length(note)) FROM orders")
    assert refused.code == 1
    assert "Check the key or the SAS token" in " ".join(refused.err.split())
    assert " S3 " not in refused.err


def test_a_directory_moves_to_azure(new_site, azurite, container, tmp_path):
    target = new_site.setting("lake")
    new_site.configure(lake=tmp_path / "trial")
    new_site.ok("install")
    assert new_site.archive().code == 0
    new_site.ok("lake", "move", target)
    assert new_site.setting("lake") == target
    assert sorted(read_blobs(azurite, container, "id")) == list(range(1, 301))
    assert sweep_later(new_site).code == 0
    new_site.assert_complete()
    new_site.ok("fsck", "--deep")


class UploadKiller(list):
    """Takes what a proxy forwards, and kills a process when its upload of a data file has reached a number of bytes."""

    def __init__(self, bytes_left):
        self.bytes_left = bytes_left
        self.is_uploading = False
        self.child = None

    def append(self, data):
        self.is_uploading |= data.startswith(b"PUT ") and b".parquet" in data.partition(b"\r\n")[0]
        self.bytes_left -= len(data) * self.is_uploading
        if self.is_uploading and (self.bytes_left < 0 or b"<BlockList>" in data):
            self.child.process.kill()  # these bytes still reach the server, which may commit the blob


def archive(_line, directory):
    Installation(directory).ok("run", "to-cold", "--at", NOW)


def test_kills_during_uploads_lose_nothing(site, azurite, container):
    """`N=50` makes 50 kills. Each file has two blocks, and a third of the kills come with its commit."""
    dice = random.Random(choose_seed())
    with closing(FaultyProxy(azurite.url)) as proxy:
        site.configure(azure_connection_string=azurite.through(proxy).login)
        for kill in range(KILLS):
            if kill % 3 == 0:
                add_random_orders(site, kill // 3, 400)
                site.sql("INSERT INTO plain SELECT * FROM orders WHERE id NOT IN (SELECT id FROM plain)")
            proxy.sent = killer = UploadKiller(10**9 if kill % 3 == 2 else dice.randrange(9_000_000))
            killer.child = Child(archive, site.directory)
            killer.child.process.join()
            assert killer.child.process.exitcode == -signal.SIGKILL, kill
            proxy.sent = None
            wait_until(lambda: not site.sql(LOCKS), "its locks are released")
            if kill % 3 == 2 or kill == KILLS - 1:
                assert site.archive().code == 0
    site.configure(azure_connection_string=azurite.login)
    assert site.count_hot() == 1
    assert sweep_later(site).code == 0
    digests = "SELECT id, buyer, md5(note) FROM {} ORDER BY id"
    rows = site.ok("query", digests.format("orders"), "--json").json["rows"]
    assert list(map(tuple, rows)) == site.sql(digests.format("plain"))
    assert sorted(read_blobs(azurite, container, "id")) == [row[0] for row in rows[1:]]
    site.ok("fsck", "--deep")
    print(f"{KILLS} kills, {len(rows)} rows")


def test_a_large_time_range_moves_in_bounded_memory(site, azurite, container):
    """`GB=2` is the full size."""
    count = int((GIGABYTES or 0.05) * 1e9 / 32_600) + 1
    add_random_orders(site, 0, count)
    [(size,)] = site.sql("SELECT sum(length(note)) FROM orders")
    run_in_bounded_memory(site, "run", "to-cold", "--at", NOW.isoformat(), timeout=None if GIGABYTES else 600)
    assert (site.count_hot(), site.count("orders")) == (1, count + 301)
    largest = max(blob.size for blob in azurite.container(container).list_blobs())
    print(f"{size / 1e6:.0f} MB of text in one month; the largest blob has {largest / 1e6:.0f} MB")
    assert largest > size / 2
