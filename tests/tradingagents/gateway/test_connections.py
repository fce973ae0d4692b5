"""Logins, compression, TLS, and messages that the gateway cannot read."""

from __future__ import annotations

import socket
import struct
from contextlib import closing, suppress
from pathlib import Path

import bson
import pytest
from pydantic import SecretStr
from pymongo import MongoClient
from pymongo.errors import OperationFailure
from pymongo.server_api import ServerApi

from tests.support.servers.private_ca import issue_certificate
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import APP, BARS, STATE, GatewayWithTwin, read_count
from tests.support.wait import wait_until
from tests.tradingagents.gateway.bars import ALL
from tests.tradingagents.gateway.shapes import fill
from tiering.settings import Settings
from tiering.tradingagents.gateway.plan import wire
from tiering.tradingagents.gateway.status import read_status
from tiering.tradingagents.gateway.stores.server import UpstreamServer

pytestmark = pytest.mark.slow


def test_only_a_client_with_access_causes_a_recall(world: GatewayWithTwin) -> None:
    documented = [("readWrite", APP), ("dbAdmin", APP), ("readWrite", STATE), ("clusterMonitor", "admin")]
    roles = [{"role": role, "db": database} for role, database in documented]
    world.server.admin.command("createUser", "gateway", pwd="of-a-test", roles=roles)
    world.start(platform_url=SecretStr(world.settings.platform_url.get_secret_value().replace("admin:", "gateway:")))
    world.trim(BARS)
    world.server.admin.command("createUser", "stranger", pwd="of-a-test", roles=[{"role": "read", "db": "elsewhere"}])
    only_find = [{"resource": {"db": APP, "collection": BARS}, "actions": ["find"]}]
    world.server.admin.command("createRole", "finder", privileges=only_find, roles=[])
    world.server.admin.command("createUser", "reader", pwd="of-a-test", roles=["finder"])
    for login in ({"username": None, "password": None}, {"password": "wrong"}, {"username": "stranger"}):
        for command in ("find", "count", "unknown"):
            with world.client(**login) as client, pytest.raises(OperationFailure) as caught:
                client[APP].command(command, BARS)
            assert caught.value.code in (13, 18, 59)
    with world.client(appname="tiering backup") as backup:
        assert backup[APP][BARS].count_documents({}) == 90 - ALL
    assert world.trimmed() == ALL
    with world.client(username="reader", compressors="zlib", server_api=ServerApi("1", strict=True)) as client:
        assert read_count(client[APP][BARS], {}) == 90


def test_an_unreadable_message_closes_only_its_connection(world: GatewayWithTwin) -> None:
    ping = wire.op_msg(bson.encode({"ping": 1, "$db": "admin"}))
    legacy = wire.WireMessage(0, 0, wire.OP_QUERY, 0, b"a.$cmd\0" + bytes(8), bson.encode({"count": BARS}), {})
    for data, cause in [
        (struct.pack("<i", wire.MESSAGE_BYTES_MAX + 1) + ping[4:], "48,000,001 bytes"),
        (struct.pack("<i", -1) + ping[4:], "-1 bytes"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "is not within"),
        (b"\x16\x03\x01\x02\x00" + b"\1" * 20, "uses TLS"),
        (ping[:12] + struct.pack("<i", wire.OP_COMPRESSED) + ping[16:], "compression"),
        (ping[:-1] + b"\1", "not valid BSON"),
        (wire.build(legacy), "only for the handshake"),
    ]:
        with socket.create_connection(("127.0.0.1", world.port)) as connection, suppress(ConnectionResetError):
            connection.sendall(data)
            assert connection.recv(1) == b""
        wait_until(lambda cause=cause: cause in world.log[-1], cause)
    large = [{"_id": n, "text": "x" * 15_000_000} for n in range(2)]
    world.through.large.insert_many(large)
    assert list(world.through.large.find()) == large


def test_tls_on_both_sides(fresh_settings: Settings, tmp_path: Path) -> None:
    authority, pem = issue_certificate(tmp_path)
    options = [f"--tlsCertificateKeyFile={pem}", f"--tlsCAFile={authority}", "--tlsAllowConnectionsWithoutCertificates"]
    with standalone_mongo(tmp_path, "--tlsMode=preferTLS", *options) as plain:
        url = SecretStr(f"{plain.get_secret_value()}&tls=true&tlsCAFile={authority}")
        with (
            GatewayWithTwin(fresh_settings, url, tmp_path, has_only_originals=True) as world,
            world.client(tls=True, tlsCAFile=str(authority)) as client,
        ):
            world.server.admin.command("setParameter", tlsMode="requireTLS")
            fill(world.direct, 3, (BARS,))
            world.start(gateway_tls_file=pem)
            assert world.trim(BARS)[0].trimmed == ALL
            assert read_count(client[APP][BARS], {}) == 90


def test_the_status_names_direct_clients(world: GatewayWithTwin) -> None:
    world.through.command("ping")
    with closing(UpstreamServer(world.settings.platform_url, "tiering status")) as server:
        with MongoClient(world.settings.platform_url.get_secret_value()) as direct:
            direct.admin.command("ping")
            assert wait_until(lambda: read_status(server).direct_clients) == ["127.0.0.1"]
        wait_until(lambda: not read_status(server).direct_clients)
        assert read_status(server).connections > 0
