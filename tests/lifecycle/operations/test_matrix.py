"""Every declared operation meets a hold, an open erasure, diverged stores, a staging copy, a lost lock and a cache."""

import asyncio
import logging
import secrets
import shutil
from contextlib import closing
from datetime import UTC, datetime

import pytest

from tests.corrections.notes import HOT, TABLE, TODAY
from tests.corrections.tiered_notes import COLUMNS, TieredNotes, open_notes
from tests.erasure.erasure_steps import request_for
from tests.lifecycle.operations.cases import CASES, COPY, DIVERGENCE, ERASURE, HOLD, LONGER_CASES, WHEN_STOPPED, diverge
from tests.lifecycle.operations.sites import VISITS, NotesSite, PlatformSite
from tests.lifecycle.saved_stores import SavedStores
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import BARS, GatewayWithTwin
from tests.support.wait import wait_until
from tests.tradingagents.gateway.shapes import fill, symbol_of
from tiering.access import LATEST, open_sync_access, row_key
from tiering.erasure.certificate import open_erasure
from tiering.lifecycle import Operation, list_stopped_work
from tiering.lifecycle.operations import entry
from tiering.model.unfinished import WorkKind

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("operation", Operation, ids=lambda member: member.name)]

# The first row that is written to one of the tables ends the sessions that hold a lock between transactions. A sequence
# remembers that, because it is not rolled back. From then on, each row that is committed leaves its table's name.
LOSE_LOCKS = """
CREATE SCHEMA probe; CREATE SEQUENCE probe.lost; CREATE TABLE probe.later_writes (name text);
CREATE FUNCTION probe.note_write() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT (SELECT is_called FROM probe.lost) AND TG_TABLE_NAME LIKE %(first_table)s THEN
        PERFORM nextval('probe.lost'), pg_terminate_backend(pid, 60000) FROM pg_locks JOIN pg_stat_activity USING (pid)
        WHERE locktype = 'advisory' AND state = 'idle' AND datname = current_database();
    END IF;
    INSERT INTO probe.later_writes SELECT TG_TABLE_NAME FROM probe.lost WHERE is_called;
    RETURN NULL;
END$$;
DO $$
DECLARE name text;
BEGIN
    FOR name IN SELECT oid::regclass FROM pg_class WHERE relnamespace = 'tiering'::regnamespace AND relkind = 'r' LOOP
        EXECUTE 'CREATE TRIGGER probe AFTER INSERT OR UPDATE OR DELETE ON ' || name
             || ' FOR EACH ROW EXECUTE FUNCTION probe.note_write()';
    END LOOP;
END$$"""
# Once one time range has been changed, every audit row for another one fails, and so does each row that ends the work.
STOP_HALFWAY = """
CREATE SCHEMA probe; CREATE TABLE probe.first_unit (begin_at timestamptz);
CREATE FUNCTION probe.stop() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM probe.first_unit WHERE begin_at IS DISTINCT FROM NEW.begin_at) THEN
        RAISE 'on purpose';
    END IF;
    INSERT INTO probe.first_unit SELECT NEW.begin_at WHERE NEW.begin_at IS NOT NULL;
    RETURN NEW;
END$$;
CREATE TRIGGER probe BEFORE INSERT ON tiering.audit FOR EACH ROW EXECUTE FUNCTION probe.stop()"""
PRICES = {"open": 1.0, "high": 1.0, "low": 1.0, "close": 1.0, "volume": 100, "amount": 100.0}
BAR = {"symbol": symbol_of(0), "market": "CN", "timeframe": "1d", "ts": datetime(2021, 1, 1, tzinfo=UTC)}
FIRST_BAR = row_key("index_bars", [*BAR, "source"], BAR | {"source": "tushare"})
"""An adoption invalidates only the keys of its rows."""
FOLLOW_UP_TABLES = {"access_epoch", "mark", "mark_confirmed"}


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, module_settings)) as stores:
        yield stores


@pytest.fixture(scope="module")
def platform_url(tmp_path_factory):
    with standalone_mongo(tmp_path_factory.mktemp("platform")) as url:
        yield url


@pytest.fixture
def case(operation):
    return CASES[operation]


@pytest.fixture
def notes_site(request, saved_stores, redis_url, operation, tmp_path):
    (tmp_path / "site").mkdir()
    site = NotesSite.configured(saved_stores.settings.model_copy(update={"redis_url": redis_url}), tmp_path / "site")
    site.declare()
    saved_stores.reset(site.fill)
    if operation is not Operation.REPAIR:
        yield site
        return
    with open_notes(request.getfixturevalue("fresh_settings"), {TABLE: VISITS}) as side:
        side.sql(f"CREATE TABLE visits ({COLUMNS})")
        side.write(HOT + 1)
        NotesSite.side = side.stores
        yield site


@pytest.fixture
def platform_site(fresh_settings, platform_url, redis_url, operation, tmp_path):
    (tmp_path / "site").mkdir()
    settings = fresh_settings.model_copy(update={"redis_url": redis_url})
    is_adoption = operation is Operation.ADOPT
    with GatewayWithTwin(settings, platform_url, tmp_path, has_only_originals=not is_adoption) as gateway:
        site = PlatformSite.configured(gateway.settings, tmp_path / "site")
        shutil.copy(gateway.settings.policies, site.directory / "deployments" / "policies.yaml")
        site.gateway = gateway
        site.datasets = ("index_bars",) if is_adoption else ("originals",)
        site.ok("install")
        fill(gateway.direct, 1, (BARS,))
        gateway.direct[BARS].update_many({}, {"$set": PRICES})
        gateway.start()
        yield site


@pytest.fixture
def site(request, case):
    return request.getfixturevalue("platform_site" if case.is_platform else "notes_site")


@pytest.fixture
def before(site, case):
    """Prepare the case, and return the answers from before its operation."""
    answers = site.read()
    case.prepare(site)
    return site.read() if case.is_readable else answers


def expect(case, before):
    return {key: value for key, value in (before | case.changes).items() if value is not None}


def list_actions(site):
    return [action for (action,) in site.sql("SELECT action FROM tiering.audit ORDER BY audit_id")]


def test_the_audit_trail_a_filled_cache_and_a_catalog_follow(site, operation, case, request, monkeypatch, caplog):
    theirs = site.register_catalog(monkeypatch)
    before = request.getfixturevalue("before")
    earlier_count = len(list_actions(site))
    caplog.set_level(logging.DEBUG, entry.log.name)
    key = FIRST_BAR if operation is Operation.ADOPT else LATEST.key(site.datasets[0], secrets.token_hex(8))
    answers = before

    async def load():
        return repr(sorted(item for item in answers.items() if item[0] != "trimmed"))  # no client sees that

    with site.entered(), open_sync_access() as access:
        wait_until(lambda: access.look(key, load, budget=30).source != "database", "the answer to be cached")
        assert case.apply(site) == ""
        answers = site.read()
        cached = access.get(key, load, budget=30)

    assert answers == expect(case, before)
    assert cached == asyncio.run(load())
    assert f"operation={operation.name}" in caplog.text
    assert not operation.audit or operation.audit in list_actions(site)[earlier_count:]
    for name, location in site.sql("SELECT table_name, metadata_location FROM tiering.iceberg_tables"):
        if not case.is_platform:
            assert theirs.load_table(("lake", name)).metadata_location == location
            theirs.load_table(("lake", name)).scan().to_arrow()


def test_each_operation_respects_a_hold_that_the_ledger_has_lost(site, case, before):
    with site.stores() as stores:
        for name in site.datasets:
            TieredNotes(stores, stores.policies.dataset(name)).hold_outside_ledger()
    trash = site.sql("SELECT location FROM tiering.trash WHERE reclaimed_at IS NULL")

    error = case.apply(site)

    assert site.read() == (before if HOLD in case.refused_by else expect(case, before))
    if HOLD in case.refused_by:
        assert set(trash) <= set(site.sql("SELECT location FROM tiering.trash WHERE reclaimed_at IS NULL"))
    else:
        assert error == ""


def test_each_operation_runs_or_is_refused_as_declared_during_an_open_erasure(site, case, before):
    with site.stores() as stores:
        open_erasure(stores, request_for("carl"))

    error = case.apply(site)

    assert error == ("HeldError" if ERASURE in case.refused_by else "")
    # Whatever has run meanwhile, the erasure still finds every copy.
    site.ok("erase", "--user", "carl", "--reason", "a request", "--at", TODAY)
    site.ok("erase", "--user", "carl", "--verify")
    expected = before if error else expect(case, before)
    assert site.read() == {key: value for key, value in expected.items() if "carl" not in key}


def test_each_operation_runs_or_is_refused_as_declared_while_the_stores_diverge(site, case, before):
    diverge(site)
    actions = list_actions(site)
    shared_stores = site.read_shared_stores()

    error = case.apply(site)

    assert error == ("NotReconciled" if DIVERGENCE in case.refused_by else "")
    if error:
        assert (list_actions(site), site.read_shared_stores()) == (actions, shared_stores)


@pytest.fixture
def staging(stack, site, before, tmp_path):
    """The same settings, with a copy of the database."""
    [(original,)] = site.sql("SELECT current_database()")
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"ALTER DATABASE {original} ALLOW_CONNECTIONS false")
        cursor.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = %s", (original,))
        cursor.execute(f"CREATE DATABASE {original}_staging TEMPLATE {original} STRATEGY FILE_COPY")
        cursor.execute(f"ALTER DATABASE {original} ALLOW_CONNECTIONS true")
        yield site.with_database(stack.postgres.url(f"{original}_staging"), tmp_path / "staging")
        cursor.execute(f"DROP DATABASE {original}_staging WITH (FORCE)")


def test_each_operation_runs_or_is_refused_as_declared_on_a_staging_copy(site, case, staging):
    shared_stores = site.read_shared_stores()
    actions = list_actions(staging)

    error = case.apply(staging)

    assert site.read_shared_stores() == shared_stores
    assert error == ("NotOwner" if COPY in case.refused_by else "")
    if error:
        assert set(list_actions(staging)[len(actions) :]) <= {"columns"}  # its table has another identity


def test_each_operation_behaves_as_declared_when_it_loses_its_lock(site, operation, case, before):
    site.sql(LOSE_LOCKS, {"first_table": "audit" if operation.audit else "%"})

    error = case.apply(site)

    [(was_lost,)] = site.sql("SELECT is_called FROM probe.lost")
    later_writes = {name for (name,) in site.sql("TABLE probe.later_writes")}
    site.sql("DROP SCHEMA probe CASCADE")
    # Without a lock, an operation has only the leases of its moves, whose epochs decide whether it may go on.
    if (operation.lock and operation is not Operation.FINISH_ERASURES) or ERASURE in case.refused_by:
        assert (was_lost, error) == (True, "StoreUnavailable")
        assert later_writes <= FOLLOW_UP_TABLES
    if error:
        assert case.apply(site) == ""
    assert site.read() == expect(case, before)


def test_an_operation_that_stops_halfway_is_shown_as_unfinished_or_leaves_whole_answers(site, operation):
    case = LONGER_CASES.get(operation, CASES[operation])
    before = site.read()
    case.prepare(site)
    if case.is_readable:
        before = site.read()
    site.sql(STOP_HALFWAY)

    case.apply(site)

    site.sql("DROP SCHEMA probe CASCADE")
    with site.stores() as stores:
        kinds = {work.kind for work in list_stopped_work(stores, stores.policies.datasets)}
    if isinstance(WHEN_STOPPED[operation], WorkKind):
        assert kinds == {WHEN_STOPPED[operation]}
    elif case.is_readable and not kinds:
        assert site.read() in (before, expect(case, before))
