"""Bulk writes consist of short transactions, which wait for WAL readers and notice what happens between them."""

from contextlib import contextmanager

import pytest

from tests.support.children import Child
from tests.support.pieces import shorten_pieces
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import REPLACING, OrdersInstallation
from tests.support.wait import wait_until
from tiering import errors
from tiering.context import open_current_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.pacer import WritePacer
from tiering.lifecycle.tables.hot_to_warm import create_stage
from tiering.model import Transition
from tiering.stores.postgres.connection import identifier

slow = pytest.mark.slow
TO_COLD = ("hot-to-warm", "warm-to-cold")
REHYDRATE = ("rehydrate", "views", "--from", "2025-01-01T00:00Z", "--to", "2025-03-01T00:00Z", "--at", NOW)
PIECE_ROWS_MAX = 200
"""More rows than a block has."""
PERSON = "visitor-number-3"


class Views(OrdersInstallation):
    policy = """
shop: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  views: {class: shop, table: Shop.views, time_column: at, key: [id], unit: 1mo, subject: who}
"""

    @classmethod
    def create(cls, settings, directory, *row_counts, is_partitioned=True):
        """Install a table with these rows in January and February, in pieces of one block."""
        site = cls.configured(without_mongo(settings), directory)
        site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        site.both("CREATE TABLE pages (id int PRIMARY KEY); INSERT INTO pages SELECT generate_series(0, 9)")
        table = """CREATE TABLE views (id serial, at timestamptz, who text, n int,
                                       page int REFERENCES pages ON DELETE CASCADE, PRIMARY KEY (id, at))"""
        site.twin(table)
        site.own(f"{table} PARTITION BY RANGE (at)" if is_partitioned else f"{table}; CREATE INDEX ON views (at)")
        if is_partitioned:
            site.own("CREATE TABLE others PARTITION OF views DEFAULT")
        for month, row_count in enumerate(row_counts, 1):
            if is_partitioned:
                bounds = f"FROM ('2025-{month}-01Z') TO ('2025-{month + 1}-01Z')"
                site.own(f"CREATE TABLE views_{month} PARTITION OF views FOR VALUES {bounds}")
            site.both(f"""INSERT INTO views (at, who, n, page)
                          SELECT timestamptz '2025-{month}-01Z' + n * interval '1 s', 'visitor-number-' || n % 7, n,
                                 n % 10 FROM generate_series(1, {row_count}) n""")
        site.both("INSERT INTO views (at) VALUES ('2026-06-15Z')")
        with site.entered(), open_current_stores() as stores:
            shorten_pieces(stores.hot, stores.warm)
        site.ok("install")
        return site

    def assert_written_in_pieces(self, table, row_count, database="warm", rows="1"):
        counts = self.sql(f"SELECT sum({rows}) FROM {table} GROUP BY xmin::text", None, database)
        assert sum(count for (count,) in counts) == row_count
        assert max(counts) < (PIECE_ROWS_MAX,)

    def count_indexes_built_last(self, table):
        """Count the indexes that were created by a later transaction than any of the table's rows."""
        return self.own(f"""SELECT count(*) FROM pg_index JOIN pg_attribute a ON (attrelid, attnum) = (indexrelid, 1)
                            WHERE indrelid = '{table}'::regclass
                              AND age(a.xmin) < (SELECT min(age(xmin)) FROM {table})""")[0][0]

    def stage_tables(self):
        return self.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'tiering_stage'")

    @contextmanager
    def slot_behind(self):
        """Exceed the budget of WAL with a replication slot that nobody reads."""
        self.set_policy(("grace: 1d", "grace: 1d, wal_budget: 1MB"))
        self.sql("SELECT pg_create_physical_replication_slot('unread', true)")
        try:
            for _ in range(2):
                self.sql("SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal()")
            yield
        finally:
            self.sql("SELECT pg_drop_replication_slot('unread')")

    @contextmanager
    def stopping_halfway(self, table):
        """Make copies of a table stop at its 300th row, and yield a function that waits for that."""
        check = "CASE n WHEN 300 THEN pg_advisory_xact_lock_shared(71)::text = '' END"
        self.sql(f"ALTER TABLE {table} ADD CHECK ({check})")
        is_stopped = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 71 AND NOT granted"
        with self.uncommitted("SELECT pg_advisory_xact_lock(71)"):
            yield lambda: wait_until(lambda: self.sql(is_stopped), "the copy is halfway")

    def erase(self):
        assert self.ok("erase", "--user", PERSON, "--reason", "request", "--json").json["complete"]
        self.twin(f"DELETE FROM views WHERE who = '{PERSON}'")


def run_command(line, directory, *words):
    result = Views(directory).tiering(*words)
    line.send((result.code, result.err))


def test_ten_times_the_rows_make_no_transaction_larger(fresh_two_database_settings, tmp_path):
    site = Views.create(fresh_two_database_settings, tmp_path, 250, 2500)
    site.move("views", "hot-to-warm")
    site.assert_written_in_pieces("warm.views", 2750)
    site.move("views", "compress", at="2025-06-15T00:00Z")
    site.assert_written_in_pieces("warm.views_packed", 2750, rows="row_count")
    site.move("views", "warm-to-cold")
    site.ok(*REHYDRATE)
    site.assert_written_in_pieces("warm.views", 2750)
    site.ok("untier", "views")
    site.assert_written_in_pieces('"Shop".views', 2751, "hot")
    site.assert_all_in_place("views")


def test_a_partition_is_indexed_after_its_rows_only_within_the_wal_budget(fresh_settings, tmp_path):
    site = Views.create(fresh_settings, tmp_path, 250, 2500)
    site.own("CREATE INDEX ON views (n); CREATE INDEX ON views_1 (who); CREATE INDEX ON views_2 (who)")
    site.move("views", "hot-to-warm")
    site.set_policy(("grace: 1d", "grace: 1d, wal_budget: 400kB"))
    site.ok("untier", "views")
    assert [site.count_indexes_built_last(table) for table in ("views_1", "views_2")] == [3, 0]
    site.assert_all_in_place("views")


@slow
def test_an_untier_that_is_killed_while_it_builds_an_index_blocks_no_migration(fresh_settings, tmp_path):
    site = Views.create(fresh_settings, tmp_path, 500)
    site.own("""CREATE FUNCTION wait(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(71); RETURN n; END';
                CREATE INDEX waiting ON views_1 (wait(n)); COMMENT ON INDEX waiting IS 'kept'""")
    before = site.dump()
    site.move("views", *TO_COLD)
    is_building = """SELECT 1 FROM pg_stat_progress_create_index JOIN pg_locks USING (pid)
                     WHERE datname = current_database() AND locktype = 'advisory' AND NOT granted"""
    with site.uncommitted("SELECT pg_advisory_xact_lock(71)"):
        child = Child(run_command, tmp_path, "untier", "views")
        wait_until(lambda: site.sql(is_building), "the index is being built")
        site.own("LOCK views NOWAIT")
        assert site.sql("SELECT indexname FROM pg_indexes WHERE schemaname = 'hot'") == []
        child.kill()
    site.assert_same_answer("views")
    site.ok("untier", "views")
    assert site.dump() == before
    site.assert_all_in_place("views")


@slow
def test_rows_that_fail_the_build_of_a_unique_index_are_withheld(fresh_settings, tmp_path):
    site = Views.create(fresh_settings, tmp_path, 250)
    site.both("INSERT INTO views (at, n) SELECT at, n FROM views WHERE n = 7")
    site.move("views", "hot-to-warm")
    site.own("CREATE UNIQUE INDEX ON views (n, at)")
    [unit] = site.tiering("untier", "views", "--json").json["units"]
    assert (unit["withheld"], site.count("views")) == (1, 251)
    site.assert_same_answer("views")


def test_a_wait_fails_when_the_lag_does_not_shrink(fresh_settings, tmp_path):
    site = Views.configured(without_mongo(fresh_settings), tmp_path)
    with site.entered(), open_current_stores() as stores:
        pacer = WritePacer(stores.hot, "views", 10, 10**6, stalled_seconds=0)
        with site.slot_behind(), pytest.raises(errors.StoreUnavailable, match="slot unread .* not catching up"):
            pacer.wait()
        pacer.wait()


@slow
def test_a_few_cold_rows_are_deleted_without_waiting_for_a_slot(fresh_settings, tmp_path):
    site = Views.create(fresh_settings, tmp_path, 500)
    site.move("views", *TO_COLD)
    with site.slot_behind():
        assert site.ok("delete", "views", "--where", "id IN (7, 8)", "--yes", "--json").json["row_count"] == 2
    site.twin("DELETE FROM views WHERE id IN (7, 8)")
    site.assert_same_answer("views")


@slow
@pytest.mark.parametrize("change", ["erasure", "migration"])
def test_an_untier_waits_for_a_slot_without_locks_and_notices_a_change(fresh_settings, tmp_path, change):
    site = Views.create(fresh_settings, tmp_path, 500)
    site.move("views", *TO_COLD)
    with site.slot_behind():
        child = Child(run_command, tmp_path, "untier", "views")
        wait_until(site.stage_tables, "the untier has begun")
        site.set_policy()
        assert site.sweep_at_once().code == 0
        [(stage,)] = site.stage_tables()
        if change == "erasure":
            site.erase()
        else:
            site.both("ALTER TABLE views RENAME n TO m")
            site.ok("install")
        site.assert_same_answer("views")
        assert site.sql(f"TABLE tiering_stage.{stage}") == []
    code, messages = child.hear()
    assert (code, "slot unread" in messages) == (0, True), messages
    site.assert_all_in_place("views")


@slow
@pytest.mark.parametrize(("table", "cleaner"), [("hot.views_sealed", "erase"), ('"Shop".views', "sweep_at_once")])
def test_the_rows_of_a_killed_untier_are_erased_or_swept(fresh_settings, tmp_path, table, cleaner):
    site = Views.create(fresh_settings, tmp_path, 500)
    site.move("views", *TO_COLD)
    with site.stopping_halfway(table) as wait_for_copy:
        child = Child(run_command, tmp_path, "untier", "views")
        wait_for_copy()
        child.kill()
    [(stage,)] = site.stage_tables()
    assert site.sql(f"SELECT 1 FROM tiering_stage.{stage} WHERE who = '{PERSON}'")
    assert site.count("views") == 1
    site.assert_same_answer("views")
    getattr(site, cleaner)()
    assert site.stage_tables() == []
    site.ok("untier", "views")
    site.assert_all_in_place("views")


@slow
def test_a_process_that_lost_its_lease_writes_no_further_piece(fresh_settings, tmp_path):
    site = Views.create(fresh_settings, tmp_path, 500)
    with site.entered(), open_current_stores() as stores:
        dataset = stores.policies.dataset("views")
        plan = lifecycle.plan_dataset(stores, dataset, NOW, [Transition.HOT_TO_WARM])
        [move_id] = lifecycle.begin_moves(stores, plan)
        with stores.ledger.lease(move_id, "first") as move:
            context = MoveContext(stores, dataset, move, NOW, "first")
            stage = create_stage(context, "tiering_stage.rows")
        with stores.ledger.lease(move_id, "second"), pytest.raises(errors.LeaseHeld):
            stage.fill(identifier("Shop.views_1"), context.columns())
    assert site.sql("TABLE tiering_stage.rows") == []


@slow
@pytest.mark.parametrize(("is_partitioned", "row_count"), [(True, 16_000), (False, 1000)])
def test_constraints_and_sequences_cover_every_piece(fresh_settings, tmp_path, is_partitioned, row_count):
    site = Views.create(fresh_settings, tmp_path, row_count, is_partitioned=is_partitioned)
    site.move("views", "hot-to-warm")
    site.move("views", "compress", at="2025-06-15T00:00Z")
    site.both(f"""{REPLACING} DELETE FROM pages WHERE id = 1; DELETE FROM views WHERE n IN (5, 995);
                 ALTER TABLE views ADD CHECK (n NOT IN (5, 995)); ALTER SEQUENCE views_id_seq RESTART""")
    [unit] = site.tiering("untier", "views", "--json").json["units"]
    assert unit["withheld"] == row_count // 10 + 2
    site.assert_all_in_place("views")
    assert site.own("SELECT last_value FROM views_id_seq") == [(row_count,)]
    assert site.stage_tables() == []


@slow
def test_an_untier_continues_after_only_the_hot_database_has_committed(fresh_two_database_settings, tmp_path):
    site = Views.create(fresh_two_database_settings, tmp_path, 500)
    site.move("views", *TO_COLD)
    site.sql("ALTER TABLE tiering.audit ADD CONSTRAINT broken CHECK (action <> 'untier')", None, "warm")
    assert site.tiering("untier", "views").code == 1
    site.assert_written_in_pieces("hot.views_sealed", 500, "hot")
    site.sql("ALTER TABLE tiering.audit DROP CONSTRAINT broken", None, "warm")
    site.ok("untier", "views")
    site.assert_all_in_place("views")


@slow
def test_a_copy_that_exceeds_the_disk_budget_is_refused(fresh_settings, tmp_path):
    site = Views.create(fresh_settings, tmp_path, 500)
    site.move("views", *TO_COLD)
    for budget, code in (("20kB", 1), ("1MB", 0)):
        site.set_policy(("grace: 1d", f"grace: 1d, disk_budget: {budget}"))
        for words in (REHYDRATE, ("untier", "views")):
            result = site.tiering(*words)
            assert (result.code, "sweep.disk_budget" in result.err) == (code, code == 1), result.err
    site.assert_all_in_place("views")
