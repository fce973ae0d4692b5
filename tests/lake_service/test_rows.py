"""What postgres_fdw gets from the lake service: all rows with their values, or an error."""

from datetime import timedelta

import psycopg2
import pytest
from pydantic import SecretStr

from tests.lake_service.slices import BEGIN, FILE_LINES, FILES, POLICY, TOKEN_LINE, SlicedTable
from tests.support import damage
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.setups.installation import NOW
from tiering.context import open_current_stores
from tiering.lifecycle.plan.marks import NEW_LEDGER
from tiering.stores.ledger import marks as mark_ledger

LISTED = f"SELECT count(f1) FROM slice.t WHERE files <> (SELECT {TOKEN_LINE} || %s)"


def test_every_value_arrives_unchanged_and_analyze_passes(table):
    with table.served() as service:
        table.assert_same()
        assert service.counts == {"connections": 1, "scans": 1, "files": 2, "rows": 2500, "errors": 0}
        styles = "SET DateStyle = 'SQL, DMY'; SET TimeZone = 'Asia/Tokyo'; SET IntervalStyle = sql_standard"
        assert table.sql(f"{styles}; TABLE slice.cold EXCEPT TABLE twin") == []
        table.sql(
            """CREATE TABLE slice.parent (LIKE slice.t) PARTITION BY RANGE (f2);
            ALTER TABLE slice.parent ATTACH PARTITION slice.t DEFAULT"""
        )
        for name in ("", "slice.parent", "slice.t"):
            table.sql(f"ANALYZE {name}")
        assert table.sql(f"SELECT count(*) FROM slice.parent WHERE files <> {FILES}") == [(2500,)]


@pytest.mark.slow
def test_a_slice_has_only_the_rows_of_its_range(table):
    begin = BEGIN + timedelta(days=20)
    end = BEGIN + timedelta(days=40)
    with table.served():
        table.create_slice(begin, end)
        table.assert_same(f"at >= '{begin}' AND at < '{end}'")


@pytest.mark.slow
def test_hints_prune_or_are_ignored(table):
    pruning = [(3, "E'it''s \\\\ 业\\n'"), (3, "'$1'"), (3, "(SELECT '')"), (4, f"'{'f' * 32}'"), (6, "'a'")]
    pruning += [(5, "-5"), (5, "5000000000"), (5, "'-9223372036854775808'"), (5, "(SELECT NULL::int)")]
    pruning += [(3, "ANY (ARRAY(SELECT DISTINCT c3 FROM twin))"), (5, "ANY (ARRAY[(SELECT -5), 7])")]
    with table.served() as service:
        for field, value in [*pruning, (5, "(SELECT 1) - 6"), (7, "'a'"), (8, "'0.1'")]:
            before = service.counts["rows"]
            ids = table.sql(f"SELECT id FROM history.t WHERE id <= 2500 AND c{field} = {value} ORDER BY 1")
            assert ids == table.sql(f"SELECT id FROM twin WHERE c{field} = {value} ORDER BY 1"), value
            assert service.counts["rows"] - before == (len(ids) if (field, value) in pruning else 2500), value


@pytest.mark.slow
def test_what_postgresql_would_not_check_again_is_refused(table):
    with table.served():
        for rest in ("AND hf1 > 5", "AND hf1 IN (1, 2)", "AND hf1 = 5", "ORDER BY hf1", "LIMIT 1", "FOR UPDATE"):
            assert table.refusal(f"SELECT hf1 FROM slice.t WHERE files <> {FILES} {rest}").startswith("0A000"), rest
        assert table.refusal("SELECT f1 FROM slice.t").startswith("0A000")
        table.sql("ALTER FOREIGN TABLE slice.t OPTIONS (ADD updatable 'true'), ADD f99 int")
        assert table.refusal("DELETE FROM slice.t").startswith("0A000")
        assert table.refusal(f"SELECT f99 FROM slice.t WHERE files <> {FILES}").startswith("42703")
        table.sql("ALTER FOREIGN TABLE slice.t OPTIONS (SET schema_name 'other')")
        assert table.refusal().startswith("42P01")


@pytest.mark.slow
def test_only_files_of_the_ledger_are_opened(table, tmp_path):
    key = min(key for key in table.lake_keys() if key.endswith(".parquet"))
    bucket = table.setting("lake_bucket")
    (tmp_path / "copy.parquet").write_bytes(content := damage.read(table, key))
    table.s3().put_object(Bucket=bucket, Key="copy.parquet", Body=content)
    january = "1735689600 1738368000"
    with table.served() as service:
        for location in (tmp_path / "copy.parquet", f"s3://{bucket}/copy.parquet", f"s3://{bucket}/lake/t/**"):
            assert table.refusal(LISTED, [f"{january} {location}"]).startswith("40001")
        assert service.counts["files"] == 0
        assert table.sql(LISTED, [f"{january} s3://{bucket}/{key}"]) != [(0,)]


@pytest.mark.slow
def test_cursors_interleave_and_outlive_a_failed_savepoint(table):
    with table.served(), table.session() as cursor:
        cursor.execute("BEGIN; DECLARE a CURSOR FOR SELECT id FROM slice.cold; FETCH 10 FROM a")
        ids = cursor.fetchall()
        with pytest.raises(psycopg2.errors.DivisionByZero):
            cursor.execute("SAVEPOINT s; SELECT id / 0 FROM slice.cold")
        cursor.execute("ROLLBACK TO s; SELECT (SELECT count(id) + n FROM slice.cold) FROM generate_series(1, 2) n")
        assert cursor.fetchall() == [(2501,), (2502,)]
        cursor.execute("FETCH ALL FROM a")
        assert sorted(ids + cursor.fetchall()) == [(n,) for n in range(1, 2501)]


@pytest.mark.slow
def test_it_follows_migrations_and_refuses_unconverted_values(fresh_settings, tmp_path):
    site = SlicedTable.create(fresh_settings, tmp_path, "v int, d date", "n, 'infinity'", rows=100)
    for name in ("t", "twin"):
        site.sql(f"ALTER TABLE {name} RENAME d TO day")
        site.sql(f"ALTER TABLE {name} ADD s text DEFAULT 'it''s', ADD x numeric(5, 2) DEFAULT 'NaN'")
    site.ok("install", "--at", NOW)
    with site.served():
        site.assert_same()
        [old_files] = site.sql(f"SELECT {FILE_LINES}")
        site.sql(f"INSERT INTO t VALUES (0, '{BEGIN}'); INSERT INTO twin VALUES (0, '{BEGIN}')")
        site.move("t", "merge")
        site.assert_same()
        assert site.sql(LISTED, old_files) == [(100,)]

        site.sql("ALTER TABLE t ALTER v TYPE int USING v * 100; UPDATE twin SET v = v * 100")
        assert "tiering convert" in site.refusal()
        assert site.sql("SELECT count(id) FROM slice.cold") == [(101,)]
        assert site.tiering("convert", "t", "--set", "v = v * 100 + 0 / (id - 50)").code
        assert site.refusal("SELECT v FROM slice.cold").startswith("55000")
        assert site.sql("SELECT count(id) FROM slice.cold") == [(101,)]
        site.ok("convert", "t", "--set", "v = v * 100")
        site.assert_same()
        assert site.refusal(LISTED, old_files).startswith("40001")


@pytest.mark.slow
def test_rows_that_cannot_be_read_are_an_error(fresh_settings, tmp_path):
    site = SlicedTable.create(fresh_settings, tmp_path, "amount float8", "sin(n)", rows=400)
    key = max(key for key in site.lake_keys() if key.endswith(".parquet"))
    with site.served() as service:
        site.assert_same()
        damage.flip_bit(site, key)
        assert site.refusal().startswith("XX001")
        site.destroy_object(key)
        assert "is missing" in site.refusal()
        assert f"{key} is missing" in service.log[-1]
        site.create_slice(BEGIN, BEGIN + timedelta(days=31))
        site.assert_same("at < '2025-02-01Z'")
        with site.entered(), open_current_stores() as stores:
            mark_ledger.record_divergences(stores.warm, [NEW_LEDGER], mark_ledger.read_state(stores.warm).settled)
        assert "tiering reconcile" in site.refusal()


@pytest.mark.slow
def test_wide_rows_need_less_memory_than_one_fetch_has(fresh_settings, tmp_path):
    wide = "CASE WHEN n <= 600 THEN repeat(md5((n % 3)::text), 3200) END"
    site = SlicedTable.create(fresh_settings, tmp_path, "body text", wide, rows=600)
    with site.served(reader_bytes=32 << 20):
        assert site.sql("SELECT sum(octet_length(body)) FROM slice.cold") == [(600 * 102_400,)]
        cursors = (f"DECLARE c{number} CURSOR FOR TABLE slice.cold; FETCH c{number}" for number in range(3))
        assert site.refusal(f"ALTER FOREIGN TABLE slice.t OPTIONS (fetch_size '1'); {'; '.join(cursors)}").startswith(
            "53200"
        )
        assert site.sql("SELECT count(id) FROM slice.cold") == [(600,)]


@pytest.mark.slow
def test_rows_in_deep_archive_are_an_error_that_requests_their_restore(fresh_settings, tmp_path):
    with Moto() as moto:
        moto.restore_in_steps(50)
        changes = {"s3_url": moto.url, "s3_access_key": SecretStr(ACCESS_KEY), "s3_secret_key": SecretStr(SECRET_KEY)}
        site = SlicedTable.create(fresh_settings.model_copy(update=changes), tmp_path, rows=20)
        site.settings.policies.write_text(POLICY.replace("unit: 1mo", "unit: 1mo, storage: {DEEP_ARCHIVE: 1y}"))
        site.move("t", "archive")
        s3 = site.s3()
        [key] = [key for key in site.lake_keys() if key.endswith(".parquet")]
        for _ in range(50):
            assert s3.head_object(Bucket=site.settings.lake_bucket, Key=key)["StorageClass"] == "DEEP_ARCHIVE"
        with site.served():
            assert "restore was requested, and should be ready about" in site.refusal()
