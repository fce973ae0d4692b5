"""Many people in one run, and tables of many pieces: what is read, and what a writer or an interruption changes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import psycopg2
import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW
from tests.support.setups.shop import OrdersInstallation
from tests.support.wait import wait_until

POLICY = """
shop: {hot_to_warm: 2mo, compression: 4mo, warm_to_cold: 12mo, retention: 10y}
datasets:
  visits: {class: shop, table: Shop.visits, time_column: at, key: [id], unit: 1mo, subject: person}
"""
HOT = "2026-06-15Z"
WARM = "2026-02-15Z"
COMPRESSED = "2025-10-15Z"
COLD = "2025-01-15Z"
FIRST_ID = 7_000_000
INDEX = "CREATE INDEX ON visits (person)"
OUR_SESSIONS = "pg_stat_activity WHERE datname = current_database() AND application_name = 'tiering'"


@pytest.fixture
def shop(fresh_settings, tmp_path):
    shop = OrdersInstallation.configured(without_mongo(fresh_settings), tmp_path)
    shop.policy = POLICY
    shop.set_policy()
    shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    shop.both(
        """CREATE TABLE visits (id serial PRIMARY KEY, person bigint, at timestamptz NOT NULL, note text)
           WITH (autovacuum_enabled = false); CREATE INDEX ON visits (at)"""
    )
    shop.ok("install")
    return shop


def use_small_pieces(shop, piece_bytes=16_384):
    [(database,)] = shop.sql("SELECT current_database()")
    shop.sql(f"ALTER DATABASE {database} SET tiering.piece_bytes = {piece_bytes}")


def add_visits(shop, at, row_count):
    """Add four rows for each person, far apart."""
    shop.both(
        f"""INSERT INTO visits (person, at, note) SELECT {FIRST_ID} + n % {row_count // 4}, '{at}',
            CASE WHEN n % 9 > 0 THEN md5(n::text) END FROM generate_series(1, {row_count}) n"""
    )


def erase(shop, *numbers, options=()):
    (shop.directory / "ids.txt").write_text("".join(f"{FIRST_ID + number}\r\n" for number in numbers))
    return shop.tiering("erase", "--users-from", "ids.txt", "--reason", "asked", "--at", NOW, "--json", *options)


def count_rows_read(shop, table='"Shop".visits'):
    """A session reports its counters when it ends."""
    wait_until(lambda: not shop.sql(f"SELECT 1 FROM {OUR_SESSIONS}"))
    statement = "SELECT seq_tup_read + coalesce(idx_tup_fetch, 0) FROM pg_stat_all_tables WHERE relid = %s::regclass"
    return shop.sql(statement, (table,))[0][0]


@pytest.mark.parametrize("scans", [1, pytest.param(3, marks=pytest.mark.slow)], ids=["indexed", "unindexed"])
def test_a_run_reads_a_hot_table_once_and_twice_more_without_an_index(shop, scans):
    """Without an index, finding the rows and the verifying query each need a scan."""
    use_small_pieces(shop, 65_536)
    if scans == 1:
        shop.own(INDEX)
    for added_count, numbers in ((2000, [1]), (18_000, range(2, 12))):
        add_visits(shop, HOT, added_count)
        shop.twin(f"DELETE FROM visits WHERE person - {FIRST_ID} = ANY(ARRAY{list(numbers)})")
        [(row_count,)] = shop.twin("SELECT count(*) FROM visits")
        before = count_rows_read(shop)
        ran = erase(shop, *numbers)
        assert ran.code == 0, ran
        assert (count_rows_read(shop) - before) / row_count == pytest.approx(scans, abs=0.05)
    shop.assert_all_in_place("visits")


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, True], ids=["rebuilt", "in place"])
def test_each_of_many_people_gets_a_certificate_of_their_own(shop, is_large):
    for at in (COLD, COMPRESSED, WARM, HOT):
        add_visits(shop, at, 2000)
    shop.both(f"UPDATE visits SET person = {FIRST_ID + 2} WHERE id % 2000 = 100")
    shop.both(f"UPDATE visits SET note = 'met {FIRST_ID + 3}' WHERE id % 2000 = 200")
    shop.both(f"INSERT INTO visits (person, at) SELECT {FIRST_ID + 4}, '2025-11-15Z' FROM generate_series(1, 5000)")
    shop.move("visits", "hot-to-warm", "compress", "warm-to-cold")
    shop.both("ALTER TABLE visits ADD stars int DEFAULT 5")
    shop.ok("install")
    [(warm_table,)] = shop.sql("SELECT location FROM tiering.unit WHERE tier = 'warm' AND NOT is_compressed")
    if is_large:
        use_small_pieces(shop)
    shop.ok("hold", "place", "visits/2025-11-01", "--reason", "case 9")
    refusal = erase(shop, 1, 4)
    assert (refusal.code, [bool(person["obstacles"]) for person in refusal.json["people"]]) == (1, [False, True])
    shop.ok("hold", "lift", "visits/2025-11-01", "--reason", "closed")
    before = count_rows_read(shop, warm_table)

    ran = erase(shop, 1, 2, 3, 4, 9999, 1)

    assert ran.code == 3, ran
    first, second, mentioned, _, unknown, repeated = ran.json["people"]
    assert [person["complete"] for person in ran.json["people"]] == [True, True, False, True, True, True]
    assert repeated == first
    for certificate, counts in ((first, {4}), (second, {5}), (unknown, set())):
        assert {place["row_count"] for place in certificate["places"] if place["dataset"]} == counts
    assert {hit["place"] for hit in mentioned["proof"]["hits"]} >= {"Shop.visits", warm_table}
    first_file, second_file = (next(p for p in c["places"] if p["store"] == "lake") for c in (first, second))
    assert first_file["details"] == second_file["details"], "the file was rewritten once"
    assert str(FIRST_ID + 3) not in ran.out + ran.err
    assert bool(shop.sql("SELECT 1 FROM tiering.audit WHERE action = 'erase-rebuild'")) != is_large
    if is_large:  # the mention is also in a manifest, so the pieces with a trace are read again
        assert (count_rows_read(shop, warm_table) - before) / 2000 == pytest.approx(3, abs=0.2)
    assert shop.sql("SELECT row_count FROM tiering.unit") == [(2000 - 17,)] * 3
    shop.twin(f"DELETE FROM visits WHERE person - {FIRST_ID} BETWEEN 1 AND 4")
    shop.assert_same_answer("visits")
    shop.ok("fsck", "--deep", "--at", NOW)


@pytest.mark.slow
def test_the_people_of_one_run_are_erased_again_with_one_rewrite(shop):
    assert erase(shop, 1, 2, 9999).code == 0
    for at in (COLD, HOT):  # as an import of an old dump would
        add_visits(shop, at, 40)
    shop.move("visits", "hot-to-warm", "warm-to-cold")

    shop.ok("reconcile")

    people_by_swap = "SELECT count(*) FROM tiering.audit WHERE action = 'erase-rewrite' GROUP BY xmin::text"
    assert shop.sql(people_by_swap) == [(2,)]
    assert shop.sql("SELECT count(*) FROM tiering.erasure") == [(5,)]
    shop.twin(f"DELETE FROM visits WHERE person - {FIRST_ID} IN (1, 2)")
    shop.assert_same_answer("visits")


@contextmanager
def paused_search(shop, *numbers):
    """Start an erasure, and keep its search for traces waiting after the eleventh piece of the table."""
    use_small_pieces(shop)
    shop.sql(
        """CREATE FUNCTION public.pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
               PERFORM pg_advisory_xact_lock(71) FROM tiering.erasure_checked HAVING count(*) = 10; RETURN NEW; END';
           CREATE TRIGGER pause BEFORE INSERT ON tiering.erasure_checked FOR EACH ROW EXECUTE FUNCTION public.pause()"""
    )
    with ThreadPoolExecutor(1) as pool, closing(psycopg2.connect(shop.setting("hot_pg_url"))) as gate:
        gate.autocommit = True
        gate.cursor().execute("SELECT pg_advisory_lock(71)")
        future = pool.submit(erase, shop, *numbers)
        wait_until(lambda: future.done() or shop.sql(f"SELECT 1 FROM {OUR_SESSIONS} AND wait_event = 'advisory'"))
        assert not future.done(), future.result()
        yield future


@pytest.mark.slow
def test_an_interrupted_search_resumes_and_keeps_its_traces(shop):
    shop.own(f"{INDEX}; INSERT INTO visits VALUES (0, 0, '{HOT}', 'met {FIRST_ID + 1}')")
    add_visits(shop, HOT, 3000)
    with paused_search(shop, 1, 2) as future:
        assert shop.sql(f"SELECT count(backend_xmin) FROM {OUR_SESSIONS}") == [(1,)], "only the waiting INSERT"
        shop.sql(f"SELECT pg_terminate_backend(pid) FROM {OUR_SESSIONS}")
    assert future.result().code == 1
    assert str(FIRST_ID + 1) not in str(shop.sql("TABLE tiering.erasure_checked"))
    before = count_rows_read(shop)
    ran = erase(shop, 2, 1)
    assert 0 < count_rows_read(shop) - before < 1500
    assert [person["complete"] for person in ran.json["people"]] == [True, False]
    assert shop.sql("TABLE tiering.erasure_checked") == []


@pytest.mark.slow
def test_the_certificate_does_not_cover_a_row_that_an_update_moves_behind_the_search(shop):
    add_visits(shop, HOT, 3000)
    shop.own(f"{INDEX}; DELETE FROM visits WHERE id < 500; UPDATE visits SET note = '{FIRST_ID + 1}' WHERE id = 3000")
    with paused_search(shop, 1) as future:
        shop.own("UPDATE visits SET note = note || repeat(' ', 1500) WHERE id > 2990")
        assert shop.own("SELECT ctid < '(10,0)' FROM visits WHERE id = 3000") == [(True,)]
    [certificate] = future.result().json["people"]
    assert "rows of Shop.visits that were updated" in certificate["text"].partition("Not covered:")[2]


@pytest.mark.slow
def test_a_table_that_is_rewritten_during_the_search_is_read_again(shop):
    add_visits(shop, HOT, 3000)
    shop.own(f"UPDATE visits SET id = 0, note = 'met {FIRST_ID + 1}' WHERE id = 3000")
    with paused_search(shop, 1) as future:
        shop.own(f"INSERT INTO visits VALUES (-1, {FIRST_ID + 1}, '{HOT}'); CLUSTER visits USING visits_pkey")
    [certificate] = future.result().json["people"]
    assert {"place": "Shop.visits", "text": "1 value of column note"} in certificate["proof"]["hits"]
    assert shop.own(f"SELECT 1 FROM visits WHERE person = {FIRST_ID + 1}") == [], "the new row is erased too"


@pytest.mark.slow
def test_a_rerun_records_the_table_that_an_interrupted_erasure_had_dropped(shop):
    for at in (COMPRESSED, HOT):
        add_visits(shop, at, 40)
    shop.move("visits", "hot-to-warm", "compress")
    add_visits(shop, COMPRESSED, 40)
    shop.move("visits", "hot-to-warm", "merge")  # this leaves the compressed table in the trash
    # The table is dropped in one transaction and recorded in another. Only the second fails to commit.
    shop.sql(
        """CREATE FUNCTION public.fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''interrupted''; END';
           CREATE CONSTRAINT TRIGGER fail AFTER UPDATE OF reclaimed_at ON tiering.trash INITIALLY DEFERRED
           FOR EACH ROW EXECUTE FUNCTION public.fail()"""
    )
    assert erase(shop, 1).code == 1
    shop.sql("DROP FUNCTION public.fail CASCADE")
    assert shop.tiering("fsck", "--at", NOW).code == 3

    assert erase(shop, 1).code == 0
    shop.ok("fsck", "--at", NOW)
    shop.twin(f"DELETE FROM visits WHERE person = {FIRST_ID + 1}")
    shop.assert_same_answer("visits")
