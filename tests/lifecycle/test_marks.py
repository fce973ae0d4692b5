"""High-water marks on real servers: a restore of any store is noticed, and nothing else is mistaken for one."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr

from tests.lifecycle.few_datasets import SmallInstallation, only
from tests.lifecycle.saved_stores import SavedStores
from tests.support import undone
from tests.support.setups.access_client import client, run
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.table_dataset import own_policies
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.compliance.audit import anchor_head
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.plan.marks import HOT_MONGO, LAKE, compare_marks
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.steps import run_step
from tiering.model import Transition
from tiering.model.marks import DivergenceKind, Mark, MarkState
from tiering.monitor.data import collect_divergences
from tiering.monitor.plan import alerts
from tiering.query.api import query
from tiering.stores.opening import open_stores


class LibraryInstallation(SmallInstallation):
    """An installation that the library can open too."""

    datasets = ("market_bars", "news")

    @classmethod
    def configured(cls, settings, directory):
        site = super().configured(settings, directory)
        site.settings = settings.model_copy(update={"journal_dir": directory / "journal"})
        return site

    @contextmanager
    def stores(self, **changed):
        with open_stores(self.settings.model_copy(update=changed), only(own_policies(), *self.datasets)) as stores:
            yield stores

    def call(self, function, *arguments, **options):
        with self.stores() as stores:
            return function(stores, *arguments, **options)

    def diverged(self):
        return {(one.store, one.kind) for one in self.call(marks.find_divergences)}

    def findings(self):
        return {f.code: f for f in self.call(run_fsck, NOW, deep=True).findings if f.code != "overdue_trash"}


def add_newest_rows(site):
    site.add_bars(days_ago(1), 1)
    site.add_articles(days_ago(1), 1)


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    """With MongoDB."""
    with closing(SavedStores(stack, module_settings)) as stores:
        yield stores


@pytest.fixture
def site(saved_stores, tmp_path):
    return LibraryInstallation.prepared(saved_stores, tmp_path, prepare=add_newest_rows)


@pytest.fixture
def two(fresh_two_database_settings, tmp_path):
    site = LibraryInstallation.on(fresh_two_database_settings, tmp_path)
    add_newest_rows(site)
    return site


def test_restored_ledger_stops_moves_the_sweep_and_affected_reads(site):
    site.add_articles(days_ago(100), 20)
    with undone.in_postgres(site):
        site.move("news", "hot-to-warm")
    assert site.diverged() == {("lake", "ahead"), ("hot MongoDB", "ahead")}

    for words in (["run", "hot-to-warm"], ["run", "expire"], ["sweep"], ["compact"]):
        refused = site.tiering(*words, "--json")
        assert refused.code == 1
        assert "the hot MongoDB is ahead" in refused.out + refused.err
    assert "tiering reconcile" in site.tiering("query", "SELECT count(*) FROM news").err
    assert site.count("news", f"publish_time >= '{days_ago(2)}'") == site.count("market_bars") == 1
    assert "20 documents" in site.findings()["unknown_documents"].text
    states = alerts.evaluate_rules({}, site.call(collect_divergences).values, 0)
    assert alerts.firing_keys(states) == [("StoresDiverged", "")]

    site.call(marks.settle_divergences, "test")
    assert site.diverged() == set()
    assert alerts.evaluate_rules(states, site.call(collect_divergences).values, 1) == {}
    assert site.sql("SELECT nextval(pg_get_serial_sequence('tiering.move', 'move_id'))")[0][0] > 1


@pytest.mark.slow
def test_dry_runs_warn_and_doctor_reports_a_problem(site, caplog):
    site.call(lambda stores: marks.declare_in_bucket(stores.objects, "a restore has begun"))
    for words in (["plan"], ["explain", "news"], ["sweep", "--dry-run"], ["compact", "--dry-run"]):
        caplog.clear()
        site.ok(*words)
        assert caplog.text.count("a restore has begun") == 1, words
    assert "a restore has begun" in site.tiering("doctor", "--json").out
    site.call(marks.settle_divergences, "test")
    assert site.diverged() == set()


@pytest.mark.slow
def test_every_step_is_refused(site):
    site.add_articles(days_ago(100), 2)
    with site.stores() as stores:
        plan = lifecycle.plan_dataset(stores, stores.policies.dataset("news"), NOW, [Transition.HOT_TO_WARM])
        ids = lifecycle.begin_moves(stores, plan)
        for step in MoveStep:
            marks.declare_divergence(stores, "by hand")
            before = stores.ledger.read_move(ids[0]).state
            with pytest.raises(errors.NotReconciled, match="by hand.*tiering reconcile"):
                run_step(stores, step, ids, NOW, "test")
            assert stores.ledger.read_move(ids[0]).state == before
            run_step(replace(stores, is_reconciling=True), step, ids, NOW, "test")
            marks.settle_divergences(stores, "test")
    assert site.count("news") == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "dataset", "restore"),
    [
        ("hot PostgreSQL", "market_bars", lambda site: undone.in_postgres(site, "hot")),
        ("hot MongoDB", "news", undone.in_mongo),
        ("warm MongoDB", "news", lambda site: undone.in_mongo(site, "warm")),
        ("lake", "", undone.in_lake),
    ],
)
def test_each_restored_store_is_named_and_fails_only_its_own_reads(two, store, dataset, restore):
    two.add_bars(days_ago(100), 5)
    two.add_articles(days_ago(100), 5)
    two.move("market_bars", "hot-to-warm")
    with restore(two):
        two.move("news", "hot-to-warm")
    assert two.diverged() == {(store, "behind")}
    assert two.call(marks.advance_marks) is None

    async def read(name, days):
        async with client(two.settings) as access:
            return await access.read(name, days_ago(days), NOW)

    for name in ("market_bars", "news"):
        assert len(run(read(name, 2))) == 1
        if name == dataset:
            with pytest.raises(errors.NotReconciled, match=store):
                run(read(name, 200))
            with pytest.raises(errors.NotReconciled, match=store):
                two.call(query, f"SELECT count(*) FROM {name}")
        else:
            assert len(run(read(name, 200))) == two.count(name) == 6
    two.call(marks.settle_divergences, "test")
    assert two.diverged() == set()


@pytest.mark.slow
def test_client_refuses_a_range_that_only_the_abandoned_history_moved(site):
    site.add_articles(days_ago(100), 5)
    with undone.in_postgres(site):
        site.move("news", "hot-to-warm")

    async def read(begin):
        async with client(site.settings) as access:
            return await access.read("news", begin, datetime.now(UTC) + timedelta(days=1))

    with pytest.raises(errors.NotReconciled):
        run(read(datetime.min.replace(tzinfo=UTC)))
    assert len(run(read(days_ago(2)))) == 1


def test_divergence_lasts_until_settled_even_if_the_store_catches_up(site):
    site.call(marks.advance_marks)
    with undone.in_mongo(site):
        with site.mongo() as database:
            database.tiering_marks.delete_many({})
        assert site.tiering("sweep").code == 1
    assert site.diverged() == {("hot MongoDB", "behind")}
    site.call(marks.settle_divergences, "test")
    site.ok("sweep")


@pytest.mark.slow
def test_new_ledger_reuses_no_id_and_accepts_marks_that_come_back(site):
    site.add_articles(days_ago(100), 1)
    with undone.in_postgres(site):
        site.move("news", "hot-to-warm")
        ((used,),) = site.sql("SELECT max(move_id) FROM tiering.move")
    abandoned = site.lake_keys("_marks/")
    site.call(marks.settle_divergences, "test")
    site.ok("sweep")
    assert not set(abandoned) & set(site.lake_keys("_marks/"))
    for key in abandoned:
        site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=key, Body=b"{}")
    assert site.diverged() == set()
    site.add_bars(days_ago(100), 1)
    site.move("market_bars", "hot-to-warm")
    assert site.sql("SELECT min(move_id) FROM tiering.move")[0][0] > used


def test_reconciliation_accepts_unknown_marks_only_in_the_stores_that_took_part():
    """The ledger was restored to mark 3, and reconciled at mark 6 with settings that lacked MongoDB."""
    abandoned = Mark(5, "abandoned", {"news": days_ago(100)})
    settlement = Mark(6, "settlement")
    state = MarkState(settled=6, confirmed={LAKE: 6, HOT_MONGO: 3})
    known = {settlement.token}

    assert compare_marks(LAKE, [abandoned, settlement], known, state) is None
    divergence = compare_marks(HOT_MONGO, [abandoned], known, state)
    assert divergence is not None
    assert (divergence.kind, divergence.horizons) == (DivergenceKind.AHEAD, abandoned.horizons)


@pytest.mark.slow
def test_concurrent_writers_and_readers_raise_no_false_alarm(two):
    with two.stores() as stores, ThreadPoolExecutor(6) as pool:
        writers = [pool.submit(lambda: [marks.advance_marks(stores) for _ in range(10)]) for _ in range(3)]

        def watch(check):
            while not all(writer.done() for writer in writers):
                assert not check()

        async def read():
            async with client(two.settings) as access:
                while not all(writer.done() for writer in writers):
                    await access.read("news", days_ago(900), NOW)

        checks = (lambda: marks.record_divergences(stores), lambda: stores.objects.delete(marks.outdated_keys(stores)))
        for future in [*(pool.submit(watch, check) for check in checks), pool.submit(lambda: run(read()))]:
            future.result()
        assert all(mark for writer in writers for mark in writer.result())
    assert two.diverged() == set()


@pytest.mark.slow
def test_move_ignores_stores_that_it_does_not_need(site):
    site.call(marks.advance_marks)
    site.add_bars(days_ago(100), 5)
    closed = SecretStr(site.setting("hot_mongo_url").replace("@", "x@", 1))  # a wrong password
    for changed in ({"hot_mongo_url": None}, {"hot_mongo_url": closed, "s3_secret_key": SecretStr("wrong")}):
        site.add_bars(days_ago(101 + len(changed)), 5)
        with site.stores(warm_mongo_url=None, **changed) as stores:
            bars = stores.policies.dataset("market_bars")
            install.prepare_units(stores, bars, NOW)
            ids = lifecycle.begin_moves(stores, lifecycle.plan_dataset(stores, bars, NOW, [Transition.HOT_TO_WARM]))
            assert {result.record.state for result in lifecycle.run_moves(stores, ids, NOW, "test")} == {"COMMITTED"}
        assert site.diverged() == set()


@pytest.mark.slow
def test_group_of_units_shares_its_marks(site):
    for days in range(100, 103):
        site.add_articles(days_ago(days), 1)
    site.move("news", "hot-to-warm")
    assert site.sql("SELECT count(*) FROM tiering.unit") == [(3,)]
    assert site.sql("SELECT count(*) FROM tiering.mark") == [(2,)]


REWRITE = """
    SET session_replication_role = replica;
    UPDATE tiering.audit SET actor = 'nobody' WHERE audit_id = 1;
    DO $$ DECLARE link record; last bytea := ''; BEGIN
        FOR link IN SELECT position, a FROM tiering.audit_chain JOIN tiering.audit a USING (audit_id) ORDER BY 1 LOOP
            last := sha256(last || convert_to(tiering.audit_content(link.a), 'UTF8'));
            UPDATE tiering.audit_chain SET hash = last WHERE position = link.position;
        END LOOP;
    END $$"""


@pytest.mark.slow
def test_reconciling_accepts_a_restore_but_not_an_edit_before_it(site):
    site.call(anchor_head, NOW)
    with undone.in_postgres(site):
        site.ok("hold", "place", "news", "--reason", "a case")
        site.call(anchor_head, NOW)
    site.call(marks.settle_divergences, "the operator")
    assert list(site.findings()) == ["restored_chain"]
    assert site.findings()["restored_chain"].text.startswith("the operator accepted")

    site.sql(REWRITE)
    site.call(marks.declare_divergence, "a pretext")
    site.call(marks.settle_divergences, "somebody")
    assert "rewritten" in site.findings()["broken_chain"].text


@pytest.mark.slow
def test_installation_from_before_marks_is_judged_by_its_anchors(site):
    def anchor_as_before():
        ((position, digest),) = site.sql("SELECT position, encode(hash, 'hex') FROM tiering.audit_chain ORDER BY 1")[
            -1:
        ]
        key = f"audit/head/{position:020d}-{digest}.json"
        site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=key, Body=b"{}")

    anchor_as_before()
    assert site.diverged() == set()
    with undone.in_postgres(site):
        site.sql("INSERT INTO tiering.audit (actor, action, dataset) VALUES ('test', 'hold', 'news')")
        anchor_as_before()
    assert site.diverged() == {("lake", "ahead")}
    site.call(marks.settle_divergences, "test")
    assert list(site.findings()) == ["restored_chain"]


@pytest.mark.slow
def test_fsck_reports_quarantined_short_units_unknown_trash_and_unreadable_stores(site):
    site.add_articles(days_ago(900), 5)
    site.move("news", "hot-to-warm")
    with site.mongo("warm") as database:
        database.warm_news.delete_many({})
        database.trash_news_77.insert_one({})
        database.trash_news_77.create_index("_tiering", name="tiering_collection", sparse=True)
    assert site.tiering("run", "to-cold", "--dataset", "news", "--at", NOW).code == 3
    assert set(site.findings()) == {"wrong_rows", "unknown_trash"}
    with site.stores(s3_secret_key=SecretStr("wrong")) as stores:
        checked = run_fsck(stores, NOW, deep=True)
    assert {"wrong_rows", "unreadable"} <= {finding.code for finding in checked.findings}
    assert not checked.is_complete
