"""A restored copy keeps the documents that its TTL indexes would delete, until it becomes production."""

from datetime import datetime

import pytest
from pymongo import MongoClient

from tests.backup.mongo.orders import now
from tests.support.servers.failpoint_mongo import failpoint_mongo
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.interface import RestoreRequest
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.take import take_mongo_backup
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.monitor.recovery import check_mongo_recovery

pytestmark = pytest.mark.slow


@pytest.fixture
def backups(catalogue):
    """Back up three collections of 200 expired documents each."""
    with scratch_mongo() as url, MongoClient(url.get_secret_value()) as client:
        for name in ("sessions", "changed"):
            client.shop[name].create_index("at", expireAfterSeconds=60)
            client.shop[name].insert_many({"at": datetime(1900 + number // 2, 1, 1)} for number in range(200))
        client.shop.create_collection(
            "events", clusteredIndex={"key": {"_id": 1}, "unique": True}, expireAfterSeconds=60
        )
        client.shop.events.insert_many(
            {"_id": datetime(2001, 1, 1, microsecond=1000 * number)} for number in range(200)
        )
        take_mongo_backup(catalogue, url, "main", now())
    return MongoBackups(catalogue)


def count_documents(client):
    return [client.shop[name].count_documents({}) for name in ("sessions", "events", "changed")]


def await_ttl_monitor(client):
    def count_passes():
        return client.admin.command("serverStatus")["metrics"]["ttl"]["passes"]

    passes = count_passes()
    wait_until(lambda: count_passes() >= passes + 2, "a whole pass of the TTL monitor")


def test_a_side_copy_keeps_expired_documents_until_it_is_production(
    backups, catalogue, module_settings, tmp_path_factory
):
    with failpoint_mongo(tmp_path_factory.mktemp("copy")) as url, MongoClient(url.get_secret_value()) as client:
        result = backups.restore(RestoreRequest("latest", url.get_secret_value(), now(), is_side_copy=True))

        assert "3 TTL indexes will delete nothing" in str(result)
        await_ttl_monitor(client)  # it is on, as it would be after a restart or an election
        assert count_documents(client) == [200, 200, 200]
        assert "at_1" in client.shop.sessions.index_information()

        with pytest.raises(errors.PermanentError, match="--primary"):
            take_mongo_backup(catalogue, url, "another", now())
        settings = module_settings.model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url})
        assert [remark.verdict for remark in check_mongo_recovery(settings) if remark.topic == "TTL"] == ["problem"]

        client.shop.changed.drop_index("at_1")
        backups.make_primary(url)
        assert not [remark for remark in check_mongo_recovery(settings) if remark.topic == "TTL"]

        wait_until(lambda: count_documents(client) == [0, 0, 200], "the documents expire")
        assert client.shop.sessions.index_information()["at_1"]["expireAfterSeconds"] == 60
        assert client.shop.events.options()["expireAfterSeconds"] == 60


def test_a_scratch_server_is_started_without_the_ttl_monitor(backups):
    with (
        backups.restore_to_scratch(backups.window().ends) as copy,
        MongoClient(copy.url.get_secret_value()) as client,
    ):
        assert client.admin.command("getCmdLineOpts")["parsed"]["setParameter"]["ttlMonitorEnabled"] == "false"
        assert count_documents(client) == [200, 200, 200]
        assert client.shop.sessions.index_information()["at_1"]["expireAfterSeconds"] == 60
