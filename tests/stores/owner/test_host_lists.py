"""The hosts of a cluster change, while a standby that was split off is a copy."""

import socket
from contextlib import closing
from dataclasses import replace

import pytest
from pydantic import SecretStr

from tests.support.setups.document_dataset import open_news
from tiering.stores.owner.ledger import read_facts, record_claim
from tiering.stores.postgres.connection import Postgres


@pytest.fixture(scope="module")
def stores(module_settings):
    with open_news(module_settings) as news:
        yield news.stores


@pytest.mark.parametrize(
    ("known_hosts", "more_hosts", "is_owner"),
    [
        pytest.param("{},localhost:2", "127.0.0.1:1", False, id="an omitted host is unreachable"),
        pytest.param("{},localhost:2", "127.0.0.1:1,127.0.0.1:2", True, id="a third host was added"),
        pytest.param("{},localhost:{}", "127.0.0.1:1", False, id="an omitted host still runs"),
        pytest.param("{}", "127.0.0.1:1", True, id="a host was added"),
        pytest.param("{},localhost:2", "", False, id="one host alone"),
        pytest.param("localhost:1,localhost:2", "127.0.0.1:1", False, id="an unknown host responds"),
    ],
)
def test_a_database_is_still_recognized_as_the_owner_after_a_switchover(stores, known_hosts, more_hosts, is_owner):
    with socket.create_server(("127.0.0.1", 0)) as running:
        ledger = stores.warm
        facts = read_facts(ledger, ledger)
        known_address = known_hosts.format(facts.database.addresses[0], running.getsockname()[1])
        owner = replace(facts.database, addresses=(known_address,), started_at="1")
        assert record_claim(ledger, replace(facts.claim, database=owner), facts.claim)
        server, _, name = ledger.url.get_secret_value().rpartition("/")
        url = f"{server},{more_hosts}/{name}" if more_hosts else f"{server}/{name}"

        with closing(Postgres(SecretStr(url), "ledger")) as database:
            assert read_facts(database, database).database.continues_owner(owner) == is_owner
