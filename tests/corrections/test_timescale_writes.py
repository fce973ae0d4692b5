"""Commands that change rows of an owner's compressed hypertable, with TimescaleDB's default settings."""

import pytest

from tests.support.setups.visits import ANN, NEW_DAY, OLD_DAY, Visits

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("native_timescale")]
ONE_MINUTE = f"at = '{NEW_DAY} 00:07:00+00'"
ONE_ROW = f"person = '{ANN}' AND {ONE_MINUTE}"
WAL_BYTES_MAX = 4_000_000
"""Decompressing the chunk writes over 20 MB."""


@pytest.fixture
def site(fresh_settings, tmp_path):
    return Visits.create(fresh_settings, tmp_path)


def delete(site, condition):
    return site.tiering("delete", "visits", "--where", condition, "--reason", "a test", "--yes")


def test_a_delete_and_an_erasure_leave_other_segments_compressed(site):
    position = site.wal_position()
    deleted = delete(site, ONE_ROW)
    assert deleted.code == 0, deleted
    site.twin(f"DELETE FROM visits WHERE {ONE_ROW}")
    erased = site.erase("7000001")
    assert erased.code == 0, erased
    site.twin("DELETE FROM visits WHERE person = '7000001'")
    assert site.wal_position() - position < WAL_BYTES_MAX
    site.assert_equals_twin()


def test_a_delete_in_every_segment_returns_the_space_also_if_it_fails(site):
    size_before = site.size_bytes()
    site.own(
        """CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN
               IF current_query() LIKE '%tier_trash%REPLICA IDENTITY%' THEN RAISE 'no trash today'; END IF; END$$;
           CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse()"""
    )
    refused = delete(site, ONE_MINUTE)
    assert site.size_bytes() < 1.5 * size_before
    assert "no trash today" in refused.err
    site.assert_equals_twin()

    site.sql("DROP EVENT TRIGGER refuse")
    deleted = delete(site, ONE_MINUTE)
    assert deleted.code == 0, deleted
    site.twin(f"DELETE FROM visits WHERE {ONE_MINUTE}")
    site.assert_equals_twin()
    size_after = site.size_bytes()
    # Since TimescaleDB 2.32, the gap in the times makes the batches much larger, so compress the same rows afresh.
    site.own("SELECT public.decompress_chunk(public.show_chunks('visits'))")
    site.compress()
    assert size_after < site.size_bytes() + 1.5 * size_before  # the old batches' space is free for reuse


def test_a_person_in_every_batch_is_erased_and_the_chunk_compressed_again(fresh_settings, tmp_path):
    site = Visits.create(fresh_settings, tmp_path, segmentby="", id_type="bigint")
    size_before = site.size_bytes()
    erased = site.erase()
    assert erased.code == 0, erased
    site.twin(f"DELETE FROM visits WHERE person = {ANN}")
    site.assert_equals_twin()
    assert site.size_bytes() < 2.5 * size_before


def test_an_update_is_refused_while_a_chunk_is_compressed_and_then_reaches_every_tier(fresh_settings, tmp_path):
    site = Visits.create(fresh_settings, tmp_path, people=10, days=(OLD_DAY, NEW_DAY))
    site.move("visits", "hot-to-warm", "warm-to-cold")
    assert site.sql("SELECT tier FROM tiering.unit WHERE row_count > 0") == [("cold",)]
    words = ("update", "visits", "--set", "clicks = clicks + 1", "--where", f"person = '{ANN}'", "--reason", "a test")
    assert "compressed chunks" in site.tiering(*words, "--yes").err

    site.own("SELECT public.decompress_chunk(public.show_chunks('visits'), if_compressed => true)")
    site.ok(*words, "--yes")

    site.twin(f"UPDATE visits SET clicks = clicks + 1 WHERE person = '{ANN}'")
    site.ok("untier", "visits")
    site.assert_equals_twin()


def test_a_load_replaces_a_compressed_row(site, tmp_path):
    (tmp_path / "fix.csv").write_text(f"person,at,clicks\n{ANN},{NEW_DAY}T00:07:00Z,99\n")
    position = site.wal_position()
    site.ok("load", "fix.csv", "--dataset", "visits", "--on-conflict", "replace")
    assert site.wal_position() - position < WAL_BYTES_MAX
    site.twin(f"UPDATE visits SET clicks = 99 WHERE {ONE_ROW}")
    site.assert_equals_twin()
