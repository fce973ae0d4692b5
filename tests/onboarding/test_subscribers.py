"""Logical replication into and out of a tiered table. Each hint is followed, with a real subscription."""

import re
import secrets
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.setups.application import OneTableApplication
from tests.support.wait import wait_until
from tiering.embedded import Stack

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shared_connections")]

GUIDE = Path(__file__).parents[2] / "docs/reference/tables.md"
LAYOUTS = pytest.mark.parametrize("is_partitioned", [False, True], ids=["ordinary", "partitioned"])


@pytest.fixture(scope="module")
def logical_stack(tmp_path_factory):
    with Stack(tmp_path_factory.mktemp("logical"), services={"postgres", "s3"}) as stack:
        with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute("ALTER SYSTEM SET wal_level = logical")
            cursor.execute("ALTER SYSTEM SET wal_retrieve_retry_interval = '200ms'")
            cursor.execute("ALTER SYSTEM SET max_logical_replication_workers = 10")
            cursor.execute("ALTER SYSTEM SET max_worker_processes = 16")
        stack.restart("postgres")
        yield stack


@pytest.fixture
def open_site(logical_stack, tmp_path):
    """A function that creates a database with the table `t`, always with the same rows."""

    def create(is_partitioned=False):
        name = f"site{secrets.token_hex(4)}"
        with logical_stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE {name}")
        url = SecretStr(logical_stack.postgres.url(name))
        buckets = {f"{use}_bucket": f"{name}-{use}" for use in ("lake", "files", "backup")}
        settings = logical_stack.settings().model_copy(update={"hot_pg_url": url, "warm_pg_url": url, **buckets})
        (tmp_path / name).mkdir()
        return OneTableApplication.create(settings, tmp_path / name, "v int", "n", is_partitioned=is_partitioned)

    return create


def subscribe(subscriber, publisher, options="publish_via_partition_root"):
    slot = publisher.directory.name
    publisher.own(f"CREATE PUBLICATION feed FOR TABLE t WITH ({options})")
    publisher.sql("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (slot,))
    subscriber.sql(
        """CREATE SUBSCRIPTION inbox CONNECTION %s PUBLICATION feed
           WITH (create_slot = false, slot_name = %s, copy_data = false)""",
        (publisher.setting("hot_pg_url"), slot),
    )


def catch_up(subscriber, publisher):
    """Write a new row, and wait until it has arrived."""
    insert = "INSERT INTO t SELECT max(id) + 1, '2026-06-15Z' FROM t RETURNING id"
    publisher.both(insert)
    [(new_id,)] = subscriber.twin(insert)
    wait_until(lambda: subscriber.own(f"SELECT id FROM t WHERE id = {new_id}"), "the subscriber has the new row")


def create_trigger_of_the_guide(subscriber):
    script = re.search(r"CREATE FUNCTION replace_order[^`]*", GUIDE.read_text())[0]
    subscriber.own(script.replace("public.orders", '"Shop".t'))


def assert_way_back(subscriber, publisher):
    publisher.ok("untier", "t")
    catch_up(subscriber, publisher)
    publisher.assert_all_in_place("t")
    subscriber.assert_all_in_place("t")


@LAYOUTS
def test_a_subscribed_table_moves_only_if_its_old_rows_never_change(open_site, is_partitioned):
    publisher = open_site(is_partitioned)
    subscriber = open_site(is_partitioned)
    subscribe(subscriber, publisher, "publish_via_partition_root = false")
    if is_partitioned:
        subscriber.ok("install")
        assert "publish_via_partition_root" in subscriber.run("t").err
        publisher.sql("ALTER PUBLICATION feed SET (publish_via_partition_root)")
        subscriber.sql("ALTER SUBSCRIPTION inbox REFRESH PUBLICATION WITH (copy_data = false)")
    refusal = subscriber.tiering("install").err
    assert "subscription inbox" in refusal
    subscriber.assert_all_in_place("t")
    subscriber.acknowledge(refusal)
    subscriber.move("t", "hot-to-warm")
    catch_up(subscriber, publisher)
    assert subscriber.count("t") == 11
    subscriber.assert_same_answer("t")
    subscriber.set_policy()
    subscriber.ok("untier", "t")
    catch_up(subscriber, publisher)
    subscriber.assert_all_in_place("t")


def test_a_subscriber_that_deletes_moved_rows_gets_them_back(open_site):
    publisher = open_site()
    subscriber = open_site()
    subscribe(subscriber, publisher)
    publisher.acknowledge(publisher.tiering("install").err)
    publisher.move("t", "hot-to-warm")
    catch_up(subscriber, publisher)
    assert subscriber.count("t") == 11
    publisher.set_policy()
    assert_way_back(subscriber, publisher)


def test_a_subscriber_that_keeps_moved_rows_survives_their_return(open_site):
    publisher = open_site()
    subscriber = open_site()
    subscribe(subscriber, publisher)
    publisher.acknowledge(publisher.tiering("install").err)
    publisher.sql("ALTER PUBLICATION feed SET (publish = 'insert, update')")
    refusal = publisher.tiering("install").err
    assert "#subscribers-that-keep-rows" in refusal
    publisher.acknowledge(refusal)
    publisher.move("t", "hot-to-warm")

    publisher.set_policy()  # as after a move by a release that asked for nothing
    assert "publication feed" in publisher.ok("untier", "t", "--dry-run").err
    refusal = publisher.tiering("untier", "t").err
    assert publisher.count("t") == 10
    create_trigger_of_the_guide(subscriber)
    publisher.acknowledge(refusal)
    assert_way_back(subscriber, publisher)


def test_a_partition_returns_unseen_unless_it_was_created_again(open_site):
    publisher = open_site(is_partitioned=True)
    subscriber = open_site()
    subscribe(subscriber, publisher)
    publisher.ok("install")
    publisher.move("t", "hot-to-warm")
    assert_way_back(subscriber, publisher)

    publisher.ok("untier", "t", "--resume-tiering")
    publisher.move("t", "hot-to-warm")
    publisher.own("CREATE TABLE t_old PARTITION OF t FOR VALUES FROM ('2025-01-01Z') TO ('2025-02-01Z')")
    refusal = publisher.tiering("untier", "t").err
    assert publisher.count("t_old") == 0
    create_trigger_of_the_guide(subscriber)
    publisher.acknowledge(refusal)
    assert_way_back(subscriber, publisher)


@LAYOUTS
def test_a_slot_without_a_publication_sees_no_delete_unless_acknowledged(open_site, is_partitioned):
    site = open_site(is_partitioned)
    slot = site.directory.name
    deletes = "SELECT count(*) FROM pg_logical_slot_get_changes(%s, NULL, NULL) WHERE data ~ '^table .Shop[^:]*: DEL'"
    site.ok("install")
    site.sql("SELECT pg_create_logical_replication_slot(%s, 'test_decoding')", (slot,))
    ran = site.run("t")
    assert site.sql(deletes, (slot,)) == [(0,)]
    if not is_partitioned:
        site.acknowledge(ran.err)
        site.move("t", "hot-to-warm")
        assert site.sql(deletes, (slot,)) == [(300,)]
    assert site.count("t") == 10


def test_a_pattern_acknowledges_only_the_slots_that_it_matches(open_site):
    site = open_site()
    site.ok("install")
    site.sql("SELECT pg_create_logical_replication_slot('realtime_2_134', 'test_decoding')")
    site.acknowledge("`acknowledge: [other_*]`")
    assert "slot realtime_2_134" in site.run("t").err
    site.acknowledge("`acknowledge: [realtime_*]`")
    site.sql("CREATE PUBLICATION realtime_feed FOR ALL TABLES")
    assert "realtime_feed" in site.run("t").err
    site.sql("DROP PUBLICATION realtime_feed")
    site.move("t", "hot-to-warm")
    assert site.count("t") == 10
