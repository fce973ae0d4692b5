"""A long-running process finds a store again after all of its nodes have moved behind an unchanged URL."""

import gc
from contextlib import ExitStack, closing, contextmanager, suppress
from urllib.parse import urlsplit

import pytest
from pydantic import SecretStr
from pymongo.errors import PyMongoError
from redis import Redis

from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tests.support.setups.access_client import one_redis, run
from tests.support.wait import wait_until
from tiering import errors
from tiering.access.stores.mongo import AsyncMongoDatabase
from tiering.embedded import scratch_mongo
from tiering.embedded.ports import choose_port
from tiering.erasure.stores.redis import read_marker
from tiering.monitor.stores.collectors import RedisCollector
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.redis.heat import HeatCounters
from tiering.stores.servers.heartbeat import RedisBeats

pytestmark = pytest.mark.slow


@contextmanager
def redis_cluster():
    options = f"--cluster-enabled yes --cluster-port {choose_port(set())} --cluster-announce-ip 127.0.0.1"
    with one_redis(*options.split()) as server, Redis(port=server.port) as node:
        node.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: node.cluster("info")["cluster_state"] == "ok")
        yield server


def test_clients_follow_a_redis_cluster_to_new_addresses():
    with redis_cluster() as old, redis_cluster() as new, closing(FaultyProxy(old.url.get_secret_value())) as name:
        url = SecretStr(name.url.replace("http", "redis"))
        with (
            closing(RedisCollector(url, 10)) as collect,
            closing(HeatCounters(url, timeout_seconds=10)) as heat,
            closing(RedisBeats("redis", url)) as beats,
        ):
            users = {"monitor": collect, "worker": lambda: read_marker(heat), "heartbeat": lambda: beats.read(1)}

            def list_working():
                working = []
                for user, call in users.items():
                    with suppress(errors.StoreUnavailable):
                        call()
                        working.append(user)
                return working

            assert list_working() == list(users)
            old.kill()
            name.lead_to(new.url.get_secret_value())
            list_working()
            assert list_working() == list(users)


@pytest.mark.filterwarnings("ignore:Unclosed MongoClient")  # a replaced client is left to its remaining users
def test_clients_follow_a_mongodb_replica_set_to_new_addresses():
    """The only member is known by the address of a proxy, which is then replaced."""
    with scratch_mongo() as direct_url, MongoServer(direct_url) as direct, ExitStack() as proxies:
        address = urlsplit(direct_url.get_secret_value())
        name, old, new = (proxies.enter_context(closing(FaultyProxy(address.geturl()))) for _ in range(3))

        def move_to(proxy):
            config = direct.client.admin.command("replSetGetConfig")["config"]
            config["members"][0]["host"] = urlsplit(proxy.url).netloc
            direct.client.admin.command("replSetReconfig", config, force=True)
            wait_until(lambda: direct.client.admin.command("hello")["isWritablePrimary"])

        netloc = address.netloc.replace(f":{address.port}", f":{urlsplit(name.url).port}")
        url = SecretStr(f"mongodb://{netloc}/admin")

        async def work():
            with MongoServer(url, connect_seconds=2) as server:
                database = AsyncMongoDatabase(url, "MongoDB")

                async def list_working():
                    working = set()
                    for _ in range(4):
                        with suppress(PyMongoError):
                            server.client.admin.command("ping")
                            working.add("monitor")
                        with suppress(errors.StoreUnavailable):
                            await database.find("news", {}, seconds=2)
                            working.add("client")
                    return working

                move_to(old)
                assert await list_working() == {"monitor", "client"}
                with old.fault(Fault()):
                    move_to(new)
                    assert await list_working() == {"monitor", "client"}
                await database.close()

        run(work())
    gc.collect()
