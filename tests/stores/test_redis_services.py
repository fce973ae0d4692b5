"""Redis as managed services run it: with TLS, without admin commands, and with modules."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest
from pydantic import SecretStr
from redis import Redis

from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tests.support.servers.private_ca import issue_certificate
from tests.support.setups.access_client import one_redis, run
from tests.support.wait import wait_until
from tiering import errors
from tiering.access.stores.cache.client import CacheClient
from tiering.backup.stores.configuration import redis_settings
from tiering.embedded.ports import choose_port
from tiering.monitor.stores.facts import redis_facts
from tiering.stores.redis.errors import connect_redis
from tiering.stores.redis.slots import connect_master, read_topology
from tiering.stores.redis.snapshot import _parse_key_counts, open_snapshot
from tiering.stores.redis.topology import node_url


@pytest.fixture
def valkey():
    return shutil.which("valkey-server") or pytest.skip("needs valkey-server on PATH")


def count_keys(url):
    with open_snapshot(url, "Redis") as (about, stream):
        stream.read()
    return about.keys


@pytest.mark.slow
def test_cluster_with_private_ca_and_client_certificates_is_used_and_backed_up(tmp_path):
    authority, certificate = issue_certificate(tmp_path)
    port = choose_port(set())
    files = ("--tls-cert-file", certificate, "--tls-key-file", certificate, "--tls-ca-cert-file", authority)
    cluster = f"""--tls-port {port} --tls-cluster yes --cluster-enabled yes --cluster-port {choose_port({port})}
        --cluster-announce-hostname localhost --repl-diskless-sync-delay 0"""
    stranger = f"rediss://127.0.0.1:{port}/0?ssl_certfile={certificate}&ssl_keyfile={certificate}"
    url = SecretStr(f"{stranger}&ssl_ca_certs={authority}")

    async def write():
        cache = CacheClient(url)
        await cache.execute("price", "SET", "price", "1", seconds=30)
        await cache.close()

    with one_redis(*files, *cluster.split()) as server, Redis(port=server.port) as plain:
        plain.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: plain.cluster("info")["cluster_state"] == "ok")
        run(write())
        (master,) = read_topology(url).masters
        assert (master.host, count_keys(node_url(url, master))) == ("localhost", 1)
        with connect_master(url, master) as node, closing(connect_redis(url)) as cluster_client:
            assert node.get("price") == cluster_client.get("price") == "1"
        with pytest.raises(errors.StoreUnavailable, match="certificate verify failed"):
            count_keys(SecretStr(stranger))
        with pytest.raises(errors.SettingsError, match="ssl_ca_certs"):
            count_keys(SecretStr(f"{stranger}&ssl_ca_certs={tmp_path / 'none'}"))


def test_service_without_replication_and_config_is_reported():
    hidden = [word for name in ("PSYNC", "REPLCONF", "CONFIG") for word in ("--rename-command", name, "")]
    with one_redis(*hidden) as server:
        with pytest.raises(errors.Unsupported, match="provider's snapshots"):
            count_keys(server.url)
        text, left_out = redis_settings(server.url)
        assert b"user default" in text
        assert left_out == ["the settings of Redis, which refuses CONFIG GET"]
        assert {"psync", "config"} <= set(redis_facts(server.url).missing)


def test_a_disallowed_command_is_not_an_outage():
    """Azure's reply to REPLCONF."""
    with (
        one_redis() as server,
        closing(FaultyProxy(server.url.get_secret_value())) as proxy,
        proxy.fault(Fault(answer=b"-ERR Command disallowed\r\n")),
        pytest.raises(errors.Unsupported, match="provider's snapshots"),
    ):
        count_keys(SecretStr(proxy.url.replace("http", "redis")))


@pytest.mark.slow
def test_valkey_per_field_expiry_is_reported(valkey):
    with one_redis("--repl-diskless-sync-delay", "0", program=valkey) as server, Redis(port=server.port) as one:
        if int(one.info()["valkey_version"].split(".")[0]) < 9:
            pytest.skip("needs Valkey 9")
        one.hset("quote", "bid", 1)
        one.hexpire("quote", 86400, "bid")
        with pytest.raises(errors.Unsupported, match="HEXPIRE"):
            count_keys(server.url)


def test_module_data_is_rejected_by_name():
    """The start of a snapshot recorded from Redis 8.2.3 with FalkorDB loaded. The embedded Redis lacks that module."""
    head = (
        b"REDIS0012\xfa\tredis-ver\x058.2.3\xfa\nredis-bits\xc0@\xfa\x05ctime\xc2\xfd\xac/k\xfa\x08used-mem\xc2\xb0L/\x00"
        b"\xfa\x08aof-base\xc0\x00\xf7\x81\x82\xb6\xa9\x85\xd6\xadh\x12\x02\x01\x02\x00\x00\xfe\x00\xfb\x01\x00"
    )
    with pytest.raises(errors.Unsupported, match="module graphdata"):
        _parse_key_counts(head, "Redis")


def test_data_of_the_built_in_module_is_backed_up():
    with one_redis("--repl-diskless-sync-delay", "0") as server, Redis(port=server.port) as one:
        one.execute_command("VADD", "funds", "VALUES", 2, 1, 2, "growth")
        assert (one.type("funds"), count_keys(server.url)) == (b"vectorset", 1)
