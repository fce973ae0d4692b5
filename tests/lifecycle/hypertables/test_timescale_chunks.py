"""Compressed chunks go to the lake whole, beside writers, jobs, migrations and our other operations."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg2
import pytest
import yaml

from tests.lifecycle.hypertables.bars import HYPERTABLE, TOTALS, UNIT
from tests.support.setups.installation import NOW
from tests.support.setups.shop import write_suite
from tests.support.wait import wait_until
from tiering.lifecycle.plan.steps import MoveStep

pytestmark = pytest.mark.slow

LATE_ROW = "INSERT INTO bars VALUES ('{}', '2026-01-03 12:00Z', 1, 1, 1)"
UPDATE = "UPDATE bars SET close = close + 1 WHERE symbol = '{}'"
OWN_TABLES = "SELECT tablename FROM pg_tables WHERE schemaname IN ('tier_trash', 'tiering_stage')"


def test_a_drafted_chunk_leaves_at_its_compressed_size_and_its_candles_stay(site):
    site.create(symbols=150, minutes=1000).add_candles()
    site.ok("init", "Shop.bars", "--older-than", "30d", "--out", "draft.yaml")
    [entry] = yaml.safe_load((site.directory / "draft.yaml").read_text())["datasets"].values()
    assert entry["unit"] == "7d"
    site.ok("install")
    candles = site.candles()
    chunk_bytes = site.size_bytes()
    wal_before, _ = site.usage()

    assert site.export().code == 0

    assert site.usage()[0] - wal_before < 2 * chunk_bytes
    assert (site.routes(), site.tiers(), site.count_old_rows()) == (["chunks"], ["cold"], 0)
    [(recorded, measured)] = site.sql("SELECT size_bytes, hypertable_size(location::regclass) FROM tiering.trash")
    assert recorded == pytest.approx(measured, rel=0.1)
    assert measured < 1.5 * chunk_bytes
    site.sweep()
    assert site.sql(OWN_TABLES) == []
    site.refresh_candles()
    assert site.candles() == candles
    site.ok("fsck", "--deep")
    site.assert_same_totals()
    site.assert_returns_equal()


@pytest.mark.parametrize("hypertable", [
    HYPERTABLE,
    HYPERTABLE.replace("segmentby = 'symbol'", "segmentby = '', timescaledb.compress_orderby = 'symbol, ts'"),
    HYPERTABLE.replace("'ts')", "'ts', 'symbol', 3, chunk_time_interval => interval '1 day')"),
], ids=["by segments", "by time", "several chunks"])  # fmt: skip
def test_chunks_are_copied_in_pieces_with_their_uncompressed_rows(site, hypertable):
    site.sql(f"ALTER DATABASE {site.sql('SELECT current_database()')[0][0]} SET tiering.piece_bytes = '200kB'")
    site.create(hypertable=hypertable).ok("install")
    site.both(LATE_ROW.format("S3"))
    site.both(UPDATE.format("S7"))
    assert site.export().code == 0
    assert (site.routes(), site.count_old_rows()) == (["chunks"], 0)
    site.assert_returns_equal()


def test_the_copy_ignores_that_the_owner_declares_inserts_as_sorted(bars):
    """Only TimescaleDB 2.23 to 2.25 lose rows with this setting, so later versions pass in any case."""
    [(database,)] = bars.sql("SELECT current_database()")
    bars.sql(f"ALTER DATABASE {database} SET timescaledb.enable_direct_compress_insert_client_sorted = on")
    assert bars.export().code == 0
    assert (bars.routes(), bars.count_old_rows()) == (["chunks"], 0)
    bars.assert_returns_equal()


def test_a_row_that_arrives_during_the_move_stays_as_a_late_row(bars):
    bars.both(LATE_ROW.format("before"))
    bars.export_until(MoveStep.VERIFY)
    bars.both(LATE_ROW.format("during"))
    assert bars.export().code == 0
    assert (bars.routes(), bars.count_old_rows()) == (["chunks"], 1)
    bars.assert_same_totals()
    assert bars.export().code == 0
    assert bars.count_old_rows() == 0
    bars.assert_returns_equal()


@pytest.mark.parametrize(("step", "change"), [
    (MoveStep.VERIFY, UPDATE.format("S1")),
    (MoveStep.VERIFY, "DELETE FROM bars WHERE symbol = 'S1'"),
    (MoveStep.VERIFY, "DELETE FROM bars WHERE symbol = 'uncompressed'"),
    (MoveStep.VERIFY, "ALTER TABLE bars ADD venue text DEFAULT 'X'"),
    (MoveStep.SEAL, "ALTER TABLE bars RENAME open TO first"),
    (MoveStep.COPY, "ALTER TABLE bars DROP open"),
])  # fmt: skip
def test_any_other_change_starts_the_move_again(bars, step, change):
    bars.both(LATE_ROW.format("uncompressed"))
    bars.export_until(step)
    bars.both(change)
    ran = bars.export()
    assert ran.code == 0, ran.err
    assert (bars.routes(), bars.tiers()) == (["outdated", "chunks"], ["cold"])
    bars.assert_returns_equal()


def test_a_write_that_commits_just_before_the_lock_is_not_lost(bars):
    bars.export_until(MoveStep.VERIFY)
    locking = "SELECT FROM pg_locks WHERE relation = 'bars'::regclass AND mode = 'ShareUpdateExclusiveLock'"
    with ThreadPoolExecutor(1) as pool:
        with bars.uncommitted("DELETE FROM bars WHERE symbol = 'S1'"):
            ran = pool.submit(bars.export)
            wait_until(lambda: ran.done() or bars.own(locking), "the commit waits for the writer")
        assert ran.result().code == 0
    bars.twin("DELETE FROM bars WHERE symbol = 'S1'")
    bars.assert_same_totals()


def test_a_chunk_that_its_job_keeps_recompressing_moves_by_rows(bars):
    for symbol in ("S1", "S2"):
        bars.export_until(MoveStep.SEAL)
        bars.both(LATE_ROW.format(symbol))
        bars.compress()
        bars.export_until(MoveStep.COMMIT)
    assert bars.export().code == 0
    assert (bars.routes(), bars.tiers()) == (["outdated", "outdated", "rows"], ["cold"])
    bars.assert_returns_equal()


def test_a_chunk_that_was_decompressed_meanwhile_moves_by_rows(bars):
    bars.export_until(MoveStep.VERIFY)
    bars.own("SELECT public.decompress_chunk(public.show_chunks('bars'))")
    assert bars.export().code == 0
    assert bars.routes() == ["outdated", "rows"]
    bars.assert_same_totals()


def test_a_damaged_copy_fails_the_verification_and_the_chunk_stays(bars):
    bars.export_until(MoveStep.SEAL)
    bars.sql("UPDATE tiering_stage.bars_20260101_g1_copy SET volume = 0 WHERE symbol = 'S1'")
    assert "volume" in bars.export().err
    assert (bars.tiers(), bars.count_old_rows()) == ([], 9600)
    bars.ok("release", UNIT)
    assert bars.export().code == 0
    bars.assert_returns_equal()


@pytest.mark.parametrize(("value", "route"), [("[1.0]", "rows"), ("[2.0]", "chunks")])
def test_equal_values_keep_their_own_form(site, value, route):
    site.sql(f"ALTER DATABASE {site.sql('SELECT current_database()')[0][0]} SET tiering.piece_bytes = '64kB'")
    site.create(symbols=2).both("ALTER TABLE bars ADD tags jsonb DEFAULT '[1]'")
    site.both(f"INSERT INTO bars VALUES ('S1', '2026-01-03 12:00Z', 1, 1, 1, '{value}')")
    site.ok("install")
    ran = site.export()
    assert ran.code == 0, ran.err
    assert (site.routes()[-1], site.tiers()) == (route, ["cold"])
    site.assert_returns_equal()
    assert site.count(f"bars WHERE tags::text = '{value}'") == 1


def test_the_extension_need_not_be_on_the_search_path(site):
    site.create(symbols=2).sql("GRANT CREATE ON SCHEMA public TO PUBLIC")  # so that our sessions do not append it
    site.sql(f"ALTER DATABASE {site.sql('SELECT current_database()')[0][0]} SET search_path = twin")
    site.ok("init", "Shop.bars", "--older-than", "30d", "--out", "draft.yaml")
    site.ok("install")
    assert site.export().code == 0
    assert site.routes() == ["chunks"]
    site.ok("undo", UNIT, "--reason", "too early")
    site.assert_returns_equal()


def test_the_draft_names_a_referenced_table_of_the_default_schema(site):
    reference = (
        "CREATE TABLE public.venues (id int PRIMARY KEY); ALTER TABLE bars ADD venue int REFERENCES public.venues;"
    )
    site.create(symbols=2, hypertable=reference + HYPERTABLE)
    site.sql(f"ALTER DATABASE {site.sql('SELECT current_database()')[0][0]} SET search_path = public")
    site.ok("init", "Shop.bars", "--older-than", "30d", "--out", "draft.yaml")
    assert "public.venues" in (site.directory / "draft.yaml").read_text()


def test_batches_that_a_scan_misses_stop_the_move(site):
    [(database,)] = site.sql("SELECT current_database()")
    for name in ("enable_columnarscan", "debug_enable_columnarscan"):  # TimescaleDB 2.31 has renamed the setting
        site.sql(f"ALTER DATABASE {database} SET timescaledb.{name} = off")
    site.create().ok("install")
    site.both(LATE_ROW.format("S1"))
    assert "metadata of the compressed chunks counts" in site.export().err
    assert site.tiers() == []


def test_a_quarantined_chunk_stays_in_place_and_can_be_forced(bars):
    write_suite(bars.directory / "deployments" / "positive.json", "volume")
    bars.add_key("bars", "suite: positive.json")
    bars.both("INSERT INTO bars VALUES ('S1', '2026-01-03 12:00Z', 1, 1, -1)")
    bars.export()
    assert bars.sql("SELECT state FROM tiering.move") == [("QUARANTINED",)]
    assert bars.count_old_rows() == 9601
    bars.ok("release", UNIT, "--force", "--reason", "a correction")
    assert bars.export().code == 0
    assert (bars.routes(), bars.tiers()) == (["chunks"], ["cold"])
    bars.assert_same_totals()


def test_a_reader_from_before_the_commit_never_misses_the_chunk(bars):
    from tiering import errors
    from tiering.stores.postgres.hypertables.chunks import require_no_dropped_chunk

    with closing(psycopg2.connect(bars.setting("hot_pg_url"))) as reader:
        reader.set_session(isolation_level="REPEATABLE READ")
        require_no_dropped_chunk(reader, "Shop.bars")
        assert bars.export().code == 0
        with pytest.raises(errors.NotFound):
            require_no_dropped_chunk(reader, "Shop.bars")
        with pytest.raises(psycopg2.errors.SerializationFailure):
            reader.cursor().execute("SELECT count(*) FROM live.bars")


def test_the_trash_serves_an_undo_after_a_migration(bars):
    bars.export()
    bars.both("ALTER TABLE bars ADD venue text DEFAULT 'X'")
    bars.ok("undo", UNIT, "--reason", "too early")
    assert bars.tiers() == ["warm"]
    assert set(bars.sql(TOTALS.replace("bars", "live.bars"))) == set(bars.twin(TOTALS))
    assert bars.export().code == 0
    assert bars.tiers() == ["cold"]
    bars.assert_returns_equal()


def test_the_sweep_keeps_the_trash_of_a_lost_object_for_its_rescue(bars):
    bars.export()
    [key] = [key for key in bars.lake_keys() if key.endswith(".parquet")]
    bars.destroy_object(key)
    bars.sweep_at_once()
    bars.ok("reconcile")
    assert bars.tiers() == ["warm"]
    bars.assert_returns_equal()


@pytest.mark.parametrize("step", [MoveStep.SEAL, MoveStep.VERIFY, MoveStep.COMMIT])
def test_an_erasure_and_a_delete_reach_every_copy(bars, step):
    bars.add_key("bars", "subject: symbol")
    bars.ok("install")
    bars.export_until(step)
    bars.ok("erase", "--user", "S13", "--reason", "a request")
    for schema, table in bars.sql(OWN_TABLES.replace("tablename", "schemaname, tablename")):
        assert bars.sql(f"SELECT FROM {schema}.{table} t WHERE t::text LIKE '%S13,%'") == []
    bars.ok("delete", "bars", "--where", "symbol = 'S14'", "--reason", "a typo", "--yes")
    bars.twin("DELETE FROM bars WHERE symbol IN ('S13', 'S14')")
    assert bars.export().code == 0
    assert bars.tiers() == ["cold"]
    bars.assert_returns_equal()


def test_an_untier_cancels_the_move_and_nothing_of_it_is_left(bars):
    bars.export_until(MoveStep.VERIFY)
    bars.assert_returns_equal()
    assert bars.sql(OWN_TABLES) == []


def test_the_trash_lets_an_enum_be_replaced_and_tiering_be_removed(site):
    site.create().sql("CREATE TYPE public.side AS ENUM ('buy')")
    site.both("ALTER TABLE bars ADD side public.side")
    site.ok("install")
    site.export()
    site.ok("enum-migration", "begin")
    site.ok("enum-migration", "end")
    site.assert_returns_equal()
    site.ok("untier", "bars", "--resume-tiering")
    site.compress()
    site.export()
    assert site.routes() == ["chunks", "chunks"]
    site.assert_returns_equal()
    site.ok("uninstall", "--yes")
    assert site.sql("SELECT hypertable_name FROM timescaledb_information.hypertables") == [("bars",)]


def test_a_chunk_that_spans_units_moves_by_rows_as_estimated(site):
    site.create(symbols=250, minutes=480).add_candles()
    site.set_policy(("7d", "1d"))
    site.ok("install")
    candles = site.candles()
    assert "unit: 7d" in " ".join(site.tiering("doctor", "--json").out.split())
    plan = site.ok("plan", "bars", "--at", NOW, "--json").json
    before = site.usage()

    ran = site.export()

    assert ran.code == 0, ran.err
    wal_bytes, extra_bytes = (after - earlier for after, earlier in zip(site.usage(), before, strict=True))
    assert site.routes() == ["rows", "rows"]
    site.sweep()
    site.refresh_candles()
    assert site.candles() == candles
    site.assert_same_totals()
    assert plan["space"]["wal_bytes"] == pytest.approx(wal_bytes, rel=0.3)
    assert plan["space"]["extra_bytes"] == pytest.approx(extra_bytes, rel=0.3)
