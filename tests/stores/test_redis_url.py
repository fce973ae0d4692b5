"""Redis URLs mean what they mean to redis-py, or are refused."""

from contextlib import suppress
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import SecretStr
from redis.connection import parse_url

from tiering.errors import SettingsError
from tiering.stores.redis.urls import format_node, parse_redis_url, url_of_node

NODES = st.tuples(st.sampled_from(["cache", "a_b.example", "127.0.0.2", "::1"]), st.integers(1, 65535))
MALFORMED = [
    "redis://:/geheim@cache:6379/0", "redis://:12#geheim@cache", "redis://user:12?geheim@cache", "redis://:geheim@",
    "redis://user:12/geheim@cache", "redis://:geheim@cache:0", "redis://:geheim@cache/one", "redis://:geheim@a,,b",
    "redis://:geheim@cache:65536", "unix://:geheim@run/redis.sock", "unix://", "geheim", "redis://a..b",
]  # fmt: skip


@given(st.lists(NODES, min_size=1, max_size=3, unique=True), st.text("a1:/@,?#%[ 密", min_size=1), st.integers(0, 15))
def test_each_seed_has_the_same_meaning_for_redis_py(nodes, password, database):
    hosts = ",".join(format_node(*node) for node in nodes)
    url = SecretStr(f"redis://app:{quote(password, safe=',:@')}@{hosts}/{database}")
    parts = parse_redis_url(url)
    assert (parts.seeds, parts.username, parts.password, parts.database) == (tuple(nodes), "app", password, database)
    for host, port in nodes:
        expected = {"host": host, "port": port, "username": "app", "password": password, "db": database}
        assert parse_url(url_of_node(url, host, port).get_secret_value()) == expected


@given(st.sampled_from(["redis://", "unix://"]), st.text("a1:/@,?#=&[]%. "))
def test_any_text_has_an_address_or_is_refused(scheme, text):
    with suppress(SettingsError):
        assert all(host for host, _ in parse_redis_url(SecretStr(scheme + text)).seeds)


@pytest.mark.parametrize("text", MALFORMED)
def test_a_malformed_url_is_refused_without_its_password(text):
    with pytest.raises(SettingsError, match="malformed") as refused:
        parse_redis_url(SecretStr(text))
    assert "geheim" not in str(refused.value)
