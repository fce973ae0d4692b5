"""A copy of the database, a second installation or a wrong folder cannot harm the original's cold rows."""

import shutil
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta

import psycopg2
import pytest
from psycopg2.extensions import parse_dsn

from tests.suites.hints.following import follow, remedies_of
from tests.support.people import contents
from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.archived import ROOT, archived, clone
from tests.support.setups.installation import Installation
from tests.support.undone import in_postgres
from tiering.embedded import Stack

TABLE = """
CREATE TABLE page_views (id bigserial PRIMARY KEY, path text NOT NULL, seen_at timestamptz NOT NULL);
CREATE INDEX ON page_views (seen_at);
INSERT INTO page_views (path, seen_at)
SELECT %s || n %% 5, timestamptz '2024-01-01Z' + n * interval '500 min' FROM generate_series(0, 999) n"""
POLICY = """
history: {warm_to_cold: 6mo, retention: 1000y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  page_views: {class: history, table: public.page_views, time_column: seen_at, key: [id], unit: 1mo, subject: path}
"""
"""438 of the 1,000 rows go cold."""

MOVE = ("run", "to-cold", "--at", "2024-12-13T00:00Z")
ALL_ROWS = "SELECT id, path FROM page_views ORDER BY id"
slow = pytest.mark.slow


class PageViews(Installation):
    """The tutorial's table, tiered in place."""

    def set_policy(self, *replacements):
        text = POLICY
        for old, new in replacements:
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def tier(self):
        self.sql(TABLE, ("user-",))
        self.ok("install")
        self.ok(*MOVE)
        assert self.sweep_at_once().code == 0
        assert self.sql("SELECT count(*) FROM page_views") == [(562,)]
        return self

    def assert_whole(self, ids=range(1, 1001)):
        assert self.ok("query", ALL_ROWS, "--json").json["rows"] == [[n, f"user-{(n - 1) % 5}"] for n in ids]

    def configure(self, **settings):
        with (self.directory / ".env").open("a") as file:
            file.writelines(f"TIERING_{name.upper()}='{value}'\n" for name, value in settings.items())

    def beside(self, name, **settings):
        """Return another folder with the same settings, except these."""
        other = PageViews(self.directory / name)
        other.directory.mkdir()
        shutil.copy(self.directory / ".env", other.directory)
        other.configure(**settings)
        other.set_policy()
        return other

    def other_database(self, name, *, is_copy, **settings):
        """Return a folder for a copy of the database, or an empty one. Only its PostgreSQL URLs differ."""
        url = self.setting("hot_pg_url")
        original = parse_dsn(url)["dbname"]
        with closing(psycopg2.connect(url, dbname="postgres")) as connection:
            connection.autocommit = True
            template = original if is_copy else "template1"
            connection.cursor().execute(f"CREATE DATABASE {original}_{name} TEMPLATE {template}")
        return self.beside(name, hot_pg_url=f"{url}_{name}", warm_pg_url=f"{url}_{name}", **settings)

    def new_bucket(self, suffix, *, is_copy=False, prefix=""):
        s3 = self.s3()
        source = self.setting("lake_bucket")
        s3.create_bucket(Bucket=f"{source}-{suffix}")
        for key in self.lake_keys(prefix) if is_copy else ():
            s3.put_object(
                Bucket=f"{source}-{suffix}", Key=key, Body=s3.get_object(Bucket=source, Key=key)["Body"].read()
            )
        return f"{source}-{suffix}"

    def shared_state(self):
        """Return everything in the buckets and in MongoDB."""
        buckets = [contents(self, self.setting(f"{kind}_bucket")) for kind in ("lake", "files", "backup")]
        with self.mongo() as database:
            return buckets, {name: list(database[name].find()) for name in database.list_collection_names()}

    def take_over(self):
        return self.ok("take-over", "--confirm", self.ok("take-over", "--json").json["phrase"])

    def refusal(self, *words):
        ran = self.tiering(*words)
        assert (ran.code, " refused: the " in ran.err) == (1, True), (words, ran)
        assert not any(harmful in ran.err for harmful in ("reconcile`", "--confirm"))
        return ran.err


@pytest.fixture
def empty(fresh_settings, stack, tmp_path):
    site = PageViews.configured(fresh_settings, tmp_path)
    yield site
    name = parse_dsn(site.setting("hot_pg_url"))["dbname"]
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        for (copy,) in stack.postgres.query("SELECT datname FROM pg_database WHERE datname ^@ %s", f"{name}_"):
            cursor.execute(f"DROP DATABASE {copy} WITH (FORCE)")


@pytest.fixture
def production(empty):
    return empty.tier()


def test_a_copy_reads_but_cannot_destroy_the_cold_rows(production):
    staging = production.other_database("staging", is_copy=True)
    before = production.shared_state()

    untiered = staging.tiering("untier", "page_views")
    swept = staging.sweep_at_once()

    production.assert_whole()
    staging.assert_whole()
    assert (untiered.code, swept.code, "is a copy of the database" in swept.err) == (1, 1, True)
    assert production.shared_state() == before


@slow
def test_no_command_of_a_copy_changes_a_shared_store(production):
    production.ok("backup", "configuration")
    production.ok("hold", "place", "page_views/2024-01-01", "--reason", "a case")
    staging = production.other_database("staging", is_copy=True)
    before = production.shared_state()
    staging.set_policy(("6mo", "1mo"))
    for words in (
        ("install",),
        MOVE,
        ("compact",),
        ("reconcile",),
        ("reconcile", "--dry-run"),
        ("hold", "place", "page_views", "--reason", "a test"),
        ("hold", "lift", "page_views/2024-01-01", "--reason", "a test"),
        ("delete", "page_views", "--where", "id = 200", "--reason", "a test", "--yes"),
        ("erase", "--user", "user-1", "--reason", "a test"),
        ("uninstall", "--yes"),
        ("backup", "configuration"),
        ("backup", "mongodb"),
        ("backup", "lake"),
        ("heartbeat", "--seconds", "1"),
    ):
        staging.refusal(*words)
    assert staging.tiering("take-over", "--confirm", "yes").code == 2
    assert "take-over --confirm" not in staging.ok("take-over").err
    staging.set_policy(("datasets:", "backup_strategy: {mongodb: {full: every 1h, retention: 1d}}\ndatasets:"))
    remarks = staging.tiering("doctor", "--json").json["remarks"]
    [owner] = [remark for remark in remarks if remark["topic"] == "owner"]
    assert owner["verdict"] == "problem"
    assert "is a copy of" in owner["text"]
    on_backups = [remark for remark in remarks if (remark["server"], remark["topic"]) == ("mongodb/main", "backups")]
    assert [remark["verdict"] for remark in on_backups] == ["not checked"]
    assert production.shared_state() == before


@slow
def test_following_the_hints_on_a_copy_does_not_replace_the_original_rows(production):
    staging = production.other_database("staging", is_copy=True)
    for site in (production, staging):
        site.set_policy(("6mo", "3mo"))
    production.ok(*MOVE)
    staging.sql("UPDATE page_views SET path = 'masked'")

    for words in (("reconcile",), MOVE):
        staging.tiering(*words)
    staging.sql("UPDATE tiering.trash SET keep_until = NULL")
    staging.sweep_at_once()

    assert production.ok("reconcile", "--json").json["repairs"] == []
    production.assert_whole()


@slow
@pytest.mark.parametrize("has_claims", [True, False], ids=["claimed", "of an earlier release"])
def test_another_installation_is_refused_before_anything_is_created(production, has_claims):
    if not has_claims:
        forget_claims(production)
    other = production.other_database("other", is_copy=False)
    before = production.shared_state()
    other.sql(TABLE, ("other-",))

    installed = other.tiering("install")
    for words in (("reconcile",), MOVE, ("run", "merge")):
        other.tiering(*words)
    other.sweep_at_once()

    assert production.ok("reconcile", "--json").json["repairs"] == []
    production.assert_whole()
    assert (installed.code, "TIERING_LAKE_BUCKET" in installed.err) == (1, True)
    assert other.sql("SELECT to_regnamespace('tiering')") == [(None,)]
    assert not has_claims or production.shared_state() == before


@slow
def test_the_erasures_in_a_shared_vault_do_not_reach_another_installation(production):
    production.ok("erase", "--user", "user-3", "--reason", "a request")
    own = {"lake_bucket": production.new_bucket("other"), "files_bucket": production.new_bucket("files")}
    other = production.other_database("other", is_copy=False, hot_mongo_url="", warm_mongo_url="", **own)
    other.sql(TABLE, ("user-",))
    refused = other.tiering("install")
    other.configure(backup_bucket=production.new_bucket("vault"))
    other.ok("install")

    other.configure(backup_bucket=production.setting("backup_bucket"))
    other.ok("reconcile")

    other.assert_whole()
    assert (refused.code, "TIERING_BACKUP_BUCKET" in refused.err) == (1, True)
    other.refusal("backup", "configuration")
    assert "cannot be joined" in other.refusal("take-over")


@slow
def test_a_take_over_fences_the_original_and_can_be_reversed(production):
    successor = production.other_database("successor", is_copy=True)
    stores = successor.ok("take-over", "--json").json["stores"]
    assert [store["name"] for store in stores if not store["is_shared"]] == []  # also the unused files bucket

    successor.take_over()

    for words in (("untier", "page_views"), ("sweep",), ("reconcile",), ("backup", "configuration")):
        assert "was taken over for the database" in production.refusal(*words)
    successor.set_policy(("6mo", "3mo"))
    successor.ok(*MOVE)
    successor.assert_whole()
    assert successor.sql("SELECT count(*) FROM tiering.audit WHERE action = 'take-over'") == [(1,)]
    production.take_over()
    production.ok("reconcile")
    production.assert_whole()
    successor.refusal("sweep")


@slow
def test_a_copy_with_stores_of_its_own_is_independent(production):
    own = {"lake_bucket": production.new_bucket("staging", is_copy=True), "hot_mongo_url": "", "warm_mongo_url": ""}
    own |= {f"{kind}_bucket": production.new_bucket(kind) for kind in ("files", "backup")}
    staging = production.other_database("staging", is_copy=True, **own)
    before = production.shared_state()
    assert {store["is_shared"] for store in staging.ok("take-over", "--json").json["stores"]} == {False}

    staging.take_over()
    staging.set_policy(("6mo", "3mo"))
    early = staging.tiering(*MOVE)  # its ledger still names the original's bucket
    staging.sweep_at_once()
    assert production.shared_state() == before
    staging.ok("reconcile")
    staging.assert_whole()
    assert (early.code, "`tiering reconcile`" in early.err) == (1, True), early
    staging.ok(*MOVE)
    staging.ok("untier", "page_views")
    assert staging.sweep_at_once().code == 0

    assert staging.sql("SELECT count(*) FROM page_views") == [(1000,)]
    staging.configure(**{name: production.setting(name) for name in ("lake_bucket", "backup_bucket")})
    staging.refusal("install")
    staging.refusal("backup", "configuration")
    assert production.shared_state() == before
    production.assert_whole()


@slow
@pytest.mark.parametrize("has_claims", [True, False], ids=["claimed", "claims lost"])
def test_a_new_database_takes_over_the_lake_of_a_lost_one(production, has_claims):
    [(installation_id,)] = production.sql("SELECT installation_id FROM tiering.installation")
    if not has_claims:
        forget_claims(production)
    new = production.other_database("new", is_copy=False)
    new.sql(TABLE + "; TRUNCATE page_views", ("",))

    new.take_over()
    new.ok("install")
    new.ok("reconcile")

    new.assert_whole(range(1, 439))
    assert new.sql("SELECT installation_id FROM tiering.installation") == [(installation_id,)]


@slow
def test_a_damaged_footer_gives_a_new_database_neither_its_id_nor_its_rows(production):
    [(installation_id,)] = production.sql("SELECT installation_id::text FROM tiering.installation")
    forget_claims(production)
    s3 = production.s3()
    file = {"Bucket": production.setting("lake_bucket"), "Key": production.lake_keys()[-1]}
    intact = s3.get_object(**file)["Body"].read()
    other_id = f"{int(installation_id[0], 16) ^ 1:x}{installation_id[1:]}"
    time.sleep(1)  # so that the damaged file is the newest by S3's clock
    s3.put_object(**file, Body=intact.replace(installation_id.encode(), other_id.encode()))
    new = production.other_database("new", is_copy=False)
    new.sql(TABLE + "; TRUNCATE page_views", ("",))

    new.take_over()
    new.ok("install")
    assert new.sql("SELECT installation_id::text FROM tiering.installation") == [(installation_id,)]
    reconciled = new.tiering("reconcile")
    assert "written by installation" not in reconciled.err
    assert reconciled.code, "the damaged file's rows are missing"

    s3.put_object(**file, Body=intact)
    new.ok("reconcile")
    new.assert_whole(range(1, 439))


@slow
def test_reconcile_does_not_adopt_a_file_of_another_installation(production):
    own = {f"{kind}_bucket": production.new_bucket(kind) for kind in ("lake", "files", "backup")}
    other = production.other_database("other", is_copy=False, hot_mongo_url="", warm_mongo_url="", **own)
    other.sql(TABLE, ("other-",))
    other.set_policy(("6mo", "3mo"))
    other.ok("install")
    other.ok(*MOVE)
    key = other.lake_keys()[-1]
    s3 = other.s3()
    body = s3.get_object(Bucket=own["lake_bucket"], Key=key)["Body"].read()
    s3.put_object(Bucket=production.setting("lake_bucket"), Key=key, Body=body)

    reconciled = production.tiering("reconcile")

    production.assert_whole()
    assert (reconciled.code, "written by installation" in reconciled.err) == (1, True)


def forget_claims(site):
    """Remove what an earlier release would not have written."""
    site.sql("DO $$ BEGIN DELETE FROM tiering.installation; EXCEPTION WHEN undefined_table THEN END $$")
    s3 = site.s3()
    for bucket in (site.setting(f"{kind}_bucket") for kind in ("lake", "files", "backup")):
        for entry in s3.list_objects_v2(Bucket=bucket, Prefix="_owner/").get("Contents", ()):
            s3.delete_object(Bucket=bucket, Key=entry["Key"])
    with site.mongo() as database:
        database.tiering_marks.delete_one({"_id": "owner"})


@slow
def test_a_copy_of_an_earlier_release_that_upgrades_first_is_still_a_copy(production):
    forget_claims(production)
    staging = production.other_database("staging", is_copy=True)
    before = production.shared_state()
    for words in (("install",), ("sweep",), ("backup", "configuration")):
        assert "is a copy of" in staging.refusal(*words)
    assert production.shared_state() == before

    assert production.sweep_at_once().code == 0

    assert production.lake_keys("_owner/") == ["_owner/0000000001.json"]
    staging.refusal("sweep")


@slow
def test_a_ledger_from_before_its_id_gets_it_back_when_it_is_restored_in_place(production):
    forget_claims(production)
    with in_postgres(production):
        production.set_policy(("6mo", "3mo"))
        production.ok(*MOVE)
        claimed = production.sql("SELECT installation_id FROM tiering.installation")

    production.ok("reconcile")

    assert production.sql("SELECT installation_id FROM tiering.installation") == claimed
    production.assert_whole()


@slow
def test_reinstalling_does_not_bring_deleted_rows_back(production):
    production.ok("untier", "page_views")
    production.ok("uninstall", "--yes")
    production.sql("DELETE FROM page_views WHERE id <= 10")

    installed = production.tiering("install")
    for words in (MOVE, ("reconcile",)):
        production.tiering(*words)
    if installed.code:
        assert "uninstalled" in installed.err
        production.configure(lake_bucket=production.new_bucket("second"))
        production.ok("install")
    production.ok(*MOVE)

    production.assert_whole(range(11, 1001))


@slow
def test_a_moved_lake_is_read_only_in_the_configured_bucket(production):
    moved = production.beside("moved", lake_bucket=production.new_bucket("moved", is_copy=True))
    early = moved.tiering("query", ALL_ROWS)
    assert (early.code, "not in the configured bucket" in early.err) == (1, True)
    moved.ok("reconcile")
    moved.assert_whole()


@slow
def test_an_embedded_lake_is_named_as_the_only_copy_and_a_wrong_folder_as_such(empty):
    empty.configure(files_bucket="tiering-files")
    wrong = empty.beside("wrong")
    with Stack(empty.directory / ".stack", {"s3"}) as stack, Stack(wrong.directory / ".stack", {"s3"}) as other:
        for site, lake in ((empty, stack), (wrong, other)):
            site.configure(**{name.removeprefix("TIERING_"): value for name, value in lake.variables().items()})
        empty.tier()
        remarks = empty.tiering("doctor", "--json").json["remarks"]
        for words in (MOVE, ("reconcile", "--accept-loss"), ("query", ALL_ROWS)):
            ran = wrong.tiering(*words)
            assert (ran.code, f"from the folder {empty.directory}." in ran.err) == (1, True), ran
        empty.assert_whole()
        empty.ok(*MOVE)

    assert [remark["text"] for remark in remarks if remark["topic"] == "only copy"] == [
        f"the only copy of 438 cold rows of page_views is in {empty.directory}/.stack"
    ]
    with empty.entered():
        words = ["make", "-f", ROOT / "Makefile", "clean", f"PY={sys.executable}"]
        cleaned = subprocess.run(words, capture_output=True, text=True, check=False)
    assert ("438 cold rows" in cleaned.stderr, (empty.directory / ".stack" / "s3").exists()) == (True, True)


@slow
def test_rows_outlive_the_embedded_lake_once_they_are_brought_back_as_advised(empty):
    empty.configure(files_bucket="tiering-files")
    with Stack(empty.directory / ".stack", {"s3"}) as stack:
        empty.configure(**{name.removeprefix("TIERING_"): value for name, value in stack.variables().items()})
        empty.tier()
        follow(empty, remedies_of(empty, "only copy"), "untier", DATASET="page_views")
        assert remedies_of(empty, "only copy") == ""
    empty.sql(TABLE.replace("page_views", "plain"), ("user-",))
    assert empty.sql("TABLE page_views ORDER BY id") == empty.sql("TABLE plain ORDER BY id")


@slow
def test_while_the_database_is_down_the_original_takes_backups_and_a_copy_does_not(production, stack):
    staging = production.other_database("staging", is_copy=True)
    names = [parse_dsn(site.setting("hot_pg_url"))["dbname"] for site in (production, staging)]
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        for name in names:
            cursor.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    before = production.shared_state()
    assert staging.tiering("backup", "mongodb", "--no-prove").code == 1
    assert production.shared_state() == before
    production.tiering("backup", "mongodb", "--no-prove")
    assert [backup["store"] for backup in production.ok("backups", "--json").json["backups"]] == ["mongodb"]


@slow
def test_a_role_without_privileges_at_a_second_address_is_the_owner(empty):
    url = parse_dsn(empty.setting("hot_pg_url"))
    role = f"{url['dbname']}_owner"
    empty.sql(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'; ALTER DATABASE {url['dbname']} OWNER TO {role}")
    empty.sql("REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC")
    with closing(FaultyProxy(f"http://127.0.0.1:{url['port']}")) as proxy:
        login = f"postgresql://{role}:secret@localhost:{{}}/{url['dbname']}"
        direct = login.format(url["port"])
        proxied = login.format(proxy.url.rpartition(":")[2])
        empty.configure(hot_pg_url=direct, warm_pg_url=direct)
        empty.tier()
        container = empty.beside("container", hot_pg_url=proxied, warm_pg_url=proxied)
        container.ok("untier", "page_views")
    empty.ok("sweep")
    assert empty.lake_keys("_owner/") == ["_owner/0000000001.json"]


@slow
def test_physical_copies_are_refused_but_not_a_restart_a_new_port_or_a_recovery():
    with archived() as server:
        production = PageViews(server.directory)
        production.set_policy()
        with server.streaming():
            production.tier()
            server.ok("backup", "postgresql", "--no-prove")
            at = server.insert(1)
            _ = server.insert(2)
        before = contents(production)
        with server.side_copy(at) as side_copy:
            PageViews(side_copy.directory).set_policy()
            swept = side_copy.tiering("sweep", "--at", datetime.now(UTC) + timedelta(days=3))
            PageViews(side_copy.directory).refusal("backup", "postgresql", "--primary")
            assert side_copy.sql("SHOW tiering.side_copy") == [("on",)]
        assert contents(production) == before
        assert "is a side copy of" in swept.err
        with server.started(clone(server, "snapshot")) as snapshot:
            assert "is a snapshot" in PageViews(snapshot.directory).refusal("sweep")

        # A recovery beside the original stays a copy, also while the original restarts on another port.
        with recovered(server, at) as rehearsal:
            rehearsal.refusal("reconcile")
            port = server.stack.state.port("postgres")
            server.stack.stop("postgres")
            rehearsal.refusal("reconcile")
        with socket.create_server(("127.0.0.1", port)):
            server.stack.up()
        server.stack.write_env(server.directory / ".env")
        assert server.stack.state.port("postgres") != port
        production.ok("sweep")

        server.stack.stop("postgres")
        with recovered(server, at) as successor:
            successor.ok("reconcile")
            successor.assert_whole()
        server.stack.up()
        assert "was taken over" in production.refusal("sweep")


@contextmanager
def recovered(server, at):
    """Recover to another directory, and start the result under another address."""
    data = server.directory / "recovered" / "data"
    data.parent.mkdir(mode=0o711, exist_ok=True)
    server.ok("recover", "--to", at, "--into", f"postgresql={data}")
    with server.started(data) as started:
        site = PageViews(started.directory)
        site.set_policy()
        yield site
