"""The last acknowledged write wins: across modes, and when a killed writer's journal is replayed."""

import asyncio
import json
import os
import shutil
import subprocess
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from uuid import UUID, uuid4

import asyncpg
import pytest
from pydantic import SecretStr
from pymongo import MongoClient
from redis import Redis
from sqlalchemy import make_url

from tests.support.setups.access_client import EASY, one_redis, run, until_values_are_taken
from tests.support.setups.installation import Installation
from tests.support.setups.killed_writer import run_and_kill, write_and_kill
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import open_access, open_sync_access
from tiering.access.codec import encode
from tiering.access.stores.journal.appending import open_journals
from tiering.access.stores.journal.segments import pack_record
from tiering.access.write.batches import WriteBatch
from tiering.embedded import Stack
from tiering.settings import load_settings

AT = datetime(2024, 3, 4, tzinfo=UTC)
POLICY = """
user_data: {hot_to_warm: 30d, warm_to_cold: 1y, retention: 90y}
datasets:
  accounts: {class: user_data, time_column: at, key: [id, at], unit: 1d, state: state, subject: person}
  notes: {class: user_data, time_column: at, key: [id, at], unit: 1d, state: state, subject: person}
  posts:
    {class: user_data, hot: mongodb, warm: mongodb, time_column: at, key: [at, _id], unit: 1d, subject: person,
     fields: {person: {path: author.name, type: text}}}
"""
TABLES = """
CREATE SCHEMA hot;
CREATE TABLE hot.accounts (id int PRIMARY KEY, person text, balance int CHECK (balance >= 0), at timestamptz);
CREATE TABLE hot.notes (
    id int PRIMARY KEY, account int REFERENCES hot.accounts, parent int REFERENCES hot.notes, person uuid,
    at timestamptz)"""


class Bank:
    """An installation with the tables above, and a collection."""

    def __init__(self, settings, directory):
        self.site = Installation.configured(settings, directory)
        (directory / "deployments/policies.yaml").write_text(POLICY)
        self.sql = self.site.sql
        self.sql(TABLES)
        self.site.ok("install")
        with self.site.entered():
            self.settings = load_settings().model_copy(update={"policies": directory / "deployments/policies.yaml"})

    def client(self, **changes):
        return open_sync_access(self.settings.model_copy(update=changes), budgets=EASY)

    def open_accounts(self, count):
        self.sql("INSERT INTO hot.accounts SELECT n, 'person-' || n, 0, %s FROM generate_series(1, %s) n", (AT, count))

    def balances(self):
        return dict(self.sql("SELECT id, balance FROM hot.accounts"))

    def erase(self, person):
        self.site.ok("erase", "--user", person, "--reason", "a request")

    def replay(self):
        with self.client() as access:
            return access.recover(60)

    def rejected(self):
        with self.client() as access:
            return access.rejected()

    def journal_bytes(self):
        return b"".join(path.read_bytes() for path in self.settings.journal_dir.glob("*/*"))


@pytest.fixture
def bank(fresh_settings, redis_url, tmp_path):
    return Bank(fresh_settings.model_copy(update={"redis_url": redis_url, "journal_dir": tmp_path / "j"}), tmp_path)


@pytest.fixture
def posts(bank):
    with MongoClient(bank.site.setting("hot_mongo_url")) as client:
        yield client.get_default_database().posts


def account(number, balance):
    return {"id": number, "person": f"person-{number}", "balance": balance, "at": AT}


def post(number, likes):
    return {"at": AT, "author": {"name": f"person-{number}"}, "likes": likes, "_id": number}


def test_a_later_real_time_write_wins(bank, posts):
    with bank.client() as access:
        for dataset, make in (("accounts", account), ("posts", post)):
            access.write(dataset, [make(1, 1)], mode="analytical")
            access.write(dataset, [make(1, 2)])
        assert access.flush(60)
        assert (bank.balances(), posts.find_one()["likes"]) == ({1: 2}, 2)
        assert access.read_row("accounts", id=1)["balance"] == 2
    assert b"person" not in bank.journal_bytes(), "a closed client leaves no rows behind"


def test_foreign_keys_get_their_order_and_a_flush_reports_rejections(bank):
    bank.open_accounts(1)
    with bank.client() as access:
        access.write("notes", [{"id": 1, "account": 1}], mode="analytical")
        access.write("accounts", [account(2, 0)], mode="analytical")
        access.write("notes", [{"id": 2, "account": 2}], mode="analytical")
        assert access.flush(60)
        assert bank.sql("SELECT count(*) FROM hot.notes") == [(2,)]
        access.write("accounts", [account(3, 0)], mode="analytical")
        access.write("notes", [{"id": 3, "account": 3}])
        for first, mode in ((10, "real_time"), (20, "analytical")):
            thread = [{"id": first, "parent": 1}, {"id": first + 1}, {"id": first + 2, "parent": first + 1}]
            access.write("notes", thread, mode=mode)
        assert access.flush(60)
        access.write("notes", [{"id": 4, "account": 99}, {"id": 5, "account": 1}], mode="analytical")
        assert [access.flush(60), access.flush(60)] == [False, True]
        assert [entry["row"] for entry in access.rejected()] == [{"id": "4", "account": "99"}]
    assert bank.sql("SELECT count(*) FROM hot.notes") == [(10,)]


@pytest.mark.slow
def test_a_replay_respects_later_changes_of_a_table(bank):
    bank.open_accounts(4)
    write_and_kill(bank.settings, "accounts", [account(number, 1) for number in range(1, 8)])
    bank.sql("UPDATE hot.accounts SET balance = 0 WHERE id = 1; DELETE FROM hot.accounts WHERE id = 2")
    bank.sql("INSERT INTO hot.accounts VALUES (5, 'person-5', 9)")
    bank.erase("person-3")
    bank.erase("person-6")  # whose only row is in the journal
    is_complete = bank.replay()
    assert bank.balances() == {1: 0, 4: 1, 5: 9, 7: 1}
    assert not is_complete
    assert sorted(entry["row"]["id"] if entry["row"] else "" for entry in bank.rejected()) == ["", "", "1", "2", "5"]
    assert [number for number in range(8) if b"person-%d" % number in bank.journal_bytes()] == [1, 2, 5]
    write_and_kill(bank.settings, "accounts", [account(3, 5)])
    assert bank.replay(), "the ID may be used again after its erasure"
    assert bank.balances()[3] == 5


@pytest.mark.slow
def test_a_replay_respects_later_changes_of_a_collection(bank, posts):
    posts.insert_many([post(number, 0) for number in range(1, 5)])
    write_and_kill(bank.settings, "posts", [post(number, likes) for likes in (7, 1) for number in range(1, 8)])
    posts.update_one({"_id": 1}, {"$set": {"likes": 9}})
    posts.delete_one({"_id": 2})
    posts.insert_one(post(5, 9))
    bank.site.ok("delete", "posts", "--where", "person = 'person-5'")
    bank.erase("person-3")
    bank.erase("person-6")
    bank.replay()
    assert {document["_id"]: document["likes"] for document in posts.find()} == {1: 9, 4: 1, 7: 1}
    assert [number for number in range(8) if b"person-%d" % number in bank.journal_bytes()] == [1, 2, 5]


@pytest.mark.slow
def test_replay_does_not_mistake_the_journals_own_flush_for_a_later_change(bank):
    """The first write is flushed after the second was acknowledged."""
    bank.open_accounts(2)
    bank.sql(
        """CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN PERFORM pg_advisory_xact_lock(NEW.balance); RETURN NEW; END';
           CREATE TRIGGER wait BEFORE INSERT ON hot.accounts FOR EACH ROW EXECUTE FUNCTION wait()"""
    )
    connections = []

    async def work(access):
        connections.append(gate := await asyncpg.connect(bank.site.setting("hot_pg_url")))
        await gate.execute("SELECT pg_advisory_lock(0), pg_advisory_lock(1), pg_advisory_lock(2)")
        for balance in (1, 2):
            await access.write("accounts", [account(number, balance) for number in range(1, 5)], mode="analytical")
            await gate.execute("SELECT pg_advisory_unlock($1)", balance - 1)
            while not await gate.fetch("SELECT FROM pg_locks WHERE objid = $1 AND NOT granted", balance):
                await asyncio.sleep(0.02)
        with pytest.raises(errors.TimedOut, match="earlier analytical writes"):
            await access.write("accounts", [account(1, 3)], budget=0.1)
        await access.write("accounts", [account(5, 3)])  # another key does not wait

    run_and_kill(bank.settings, work)
    assert bank.balances() == {1: 1, 2: 1, 3: 1, 4: 1, 5: 3}
    bank.sql("UPDATE hot.accounts SET balance = 9 WHERE id = 2; DELETE FROM hot.accounts WHERE id = 4")
    bank.replay()
    assert bank.balances() == {1: 2, 2: 9, 3: 2, 5: 3}


@pytest.mark.slow
def test_a_transaction_id_that_is_reused_after_a_restore_is_a_later_change(fresh_settings, redis_url, tmp_path):
    async def work(access):
        for balance in range(40):
            await access.write("accounts", [account(2, balance)], mode="analytical")
            await access.flush(60)
        await access.write("accounts", [account(1, 1)], mode="analytical")

    with tempfile.TemporaryDirectory() as name, Stack(Path(name), ("postgres",)) as stack:
        url = SecretStr(stack.variables()["TIERING_HOT_PG_URL"])
        data = Path(name, "postgres")
        backup = Path(name, "backup")
        changes = {"hot_pg_url": url, "warm_pg_url": url, "redis_url": redis_url, "journal_dir": tmp_path / "j"}
        bank = Bank(fresh_settings.model_copy(update=changes), tmp_path)
        bank.open_accounts(2)
        stack.stop("postgres")
        subprocess.run(["cp", "-a", data, backup], check=True, timeout=60)
        stack.up()
        run_and_kill(bank.settings, work)
        [(lost_xid,)] = bank.sql("SELECT xmin::text::int FROM hot.accounts WHERE id = 2")
        stack.stop("postgres")
        shutil.rmtree(data)
        backup.rename(data)
        stack.up()
        while bank.sql("UPDATE hot.accounts SET balance = 9 WHERE id = 1 RETURNING xmin::text::int") < [(lost_xid,)]:
            pass
        is_complete = bank.replay()
        assert (bank.balances()[1], is_complete) == (9, False)
        listed = [entry["row"]["balance"] for entry in bank.rejected() if entry["row"]["id"] == "2"]
        assert (bank.balances()[2], listed) == (39, []), "the flushes that the restore lost are repeated"


@pytest.mark.slow
def test_a_running_client_replays_several_journals_in_order(bank, posts, tmp_path):
    with bank.client() as access:
        assert access.recover(60)
        for value, names in enumerate(("cd", "ef", "ab")):
            for name, dataset, row in zip(
                names, ("accounts", "posts"), (account(1, value), post(1, value)), strict=True
            ):
                write_and_kill(bank.settings.model_copy(update={"journal_dir": tmp_path / name}), dataset, [row])
        for name in "abcdef":
            shutil.move(*(tmp_path / name).iterdir(), bank.settings.journal_dir / (name * 32))
        assert access.recover(60)
    assert (bank.balances(), posts.find_one()["likes"]) == ({1: 2}, 2)


@pytest.mark.slow
def test_a_journal_of_an_earlier_release(bank):
    bank.open_accounts(3)
    directory = bank.settings.journal_dir / ("a" * 32)
    directory.mkdir(parents=True)
    bank.sql("INSERT INTO tiering.journal VALUES (%s, 1)", (directory.name,))
    body = b"".join(b"%d\tperson-%d\t1\n" % (number, number) for number in range(1, 5))
    record = pack_record(2, encode(["accounts", ["id", "person", "balance"], 4, body]))
    (directory / f"{2:020}.log").write_bytes(b"tiering journal 2\n" + record + record[:9])
    bank.sql("UPDATE hot.accounts SET balance = 9 WHERE id = 2")
    bank.erase("person-3")
    old_entry = {"dataset": "accounts", "problem": "person-3 is overdrawn", "row": {"id": "3", "person": "person-3"}}
    (directory / "rejected.jsonl").write_text(json.dumps(old_entry) + '\n{"torn')
    bank.replay()
    assert bank.balances() == {1: 1, 2: 9, 4: 1}
    assert b"person-3" not in bank.journal_bytes()
    assert len(bank.rejected()) == 3


@pytest.mark.slow
def test_an_erasure_reaches_buffered_and_rejected_rows(bank):
    person = UUID(int=0xABCDEF)
    bank.sql("CREATE FUNCTION busy() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END'")
    with bank.client() as access:
        access.write("accounts", [account(1, -1), account(2, -1), {"id": 3, "balance": -77}], mode="analytical")
        assert not access.flush(60)
        bank.sql("CREATE TRIGGER busy BEFORE INSERT ON hot.notes FOR EACH ROW EXECUTE FUNCTION busy()")
        access.write("notes", [{"id": 1, "person": person.hex.upper()}], mode="analytical")
        bank.erase("person-1")
        (listed,) = (path.read_text() for path in bank.settings.journal_dir.glob("*/rejected.jsonl"))
        assert [text in listed for text in ("person-1", "person-2", "-77")] == [False, True, False]
        bank.erase(person)
        assert not access.flush(60)
        assert access.rejected()[-1]["problem"] == "the person was erased after this write"


@pytest.mark.slow
def test_a_role_that_cannot_see_erasures_leaves_the_journal(bank):
    role = f"app_{uuid4().hex}"
    bank.sql(
        f"""CREATE ROLE {role} LOGIN PASSWORD 'secret'; GRANT USAGE ON SCHEMA hot, tiering TO {role};
            GRANT ALL ON hot.accounts, tiering.journal, tiering.access_epoch, tiering.unit TO {role}"""
    )
    url = SecretStr(
        make_url(bank.site.setting("hot_pg_url")).set(username=role, password="secret").render_as_string(False)
    )
    write_and_kill(bank.settings, "accounts", [account(1, 1)])
    with bank.client(hot_pg_url=url, warm_pg_url=url) as access:
        with pytest.raises(errors.PermanentError, match="Grant SELECT on tiering.erasure"):
            access.recover(60)
        access.write("accounts", [account(2, 2)], mode="analytical")
        assert bank.balances() == {2: 2}, "a row that cannot be compared with the erasures is not buffered"
        assert access.flush(60)
        bank.sql(f"GRANT SELECT ON tiering.erasure, tiering.move, tiering.trash TO {role}")
        assert access.recover(60)

        access.write("accounts", [account(3, 3)], mode="analytical")
        assert access.flush(60)
        bank.sql(f"REVOKE SELECT ON tiering.erasure FROM {role}")
        access.write("accounts", [account(4, 4)], mode="analytical")
        assert not access.flush(3), "the row waits until it can be checked"
        bank.erase("person-4")
        bank.sql(f"GRANT SELECT ON tiering.erasure TO {role}")
        wait_until(access.rejected)
    assert bank.balances() == {1: 1, 2: 2, 3: 3}


@pytest.mark.slow
def test_a_flush_during_a_redis_pause_leaves_no_stale_row(bank):
    async def work(server, redis):
        async with open_access(bank.settings.model_copy(update={"redis_url": server.url}), budgets=EASY) as access:
            await until_values_are_taken(access)
            await access.write("accounts", [account(1, 1)])
            assert (await access.read_row("accounts", id=1))["balance"] == 1
            assert redis.keys("row:*")
            redis.client_pause(600_000, all=False)
            await access.write("accounts", [account(1, 2)], mode="analytical")
            assert await access.flush(60)
            redis.client_kill_filter(_type="normal", skipme=True)  # or the paused commands would still run
            redis.client_unpause()
            for _ in range(60):
                assert (await access.read_row("accounts", id=1))["balance"] == 2
                await asyncio.sleep(0.2)

    with one_redis() as server, Redis(port=server.port) as redis:
        run(work(server, redis))


def test_the_lookups_of_several_tables_in_a_hung_database_fit_into_one_budget():
    now = 0.0
    for _ in range(8):
        now += WriteBatch(None, (), (), budget=2.0, created_at=0.0).lookup_seconds(now)
    assert 1.0 < now < 2.0


def test_a_forked_child_neither_keeps_nor_frees_the_journal(tmp_path):
    (journal,) = open_journals(tmp_path)
    (started, has_started) = os.pipe()
    (finish, may_finish) = os.pipe()
    if not (child := os.fork()):
        os.write(has_started, b".")
        os.read(finish, 1)
        os._exit(0)
    try:
        os.read(started, 1)
        (other,) = open_journals(tmp_path)
        journal.close()
        (reopened,) = open_journals(tmp_path)
        other.close()
        reopened.close()
        assert other.name != journal.name == reopened.name
    finally:
        os.write(may_finish, b".")
        os.waitpid(child, 0)
