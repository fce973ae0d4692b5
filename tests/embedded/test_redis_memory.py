"""The memory and the eviction policy of the stack's Redis nodes are settings."""

import pytest

from tiering.embedded import Stack
from tiering.errors import SettingsError
from tiering.settings import load_server_settings


@pytest.mark.slow
def test_every_node_has_the_configured_memory_and_eviction_policy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("TIERING_REDIS_MAXMEMORY=8GB\nTIERING_REDIS_MAXMEMORY_POLICY=allkeys-lru\n")
    with Stack(tmp_path / ".stack", {"redis"}) as stack:
        for node in stack.servers():
            with stack.redis.connect(node) as client:
                memory = client.info("memory")
            assert (memory["maxmemory"], memory["maxmemory_policy"]) == (8 << 30, "allkeys-lru")


@pytest.mark.parametrize(("name", "value"), [("MAXMEMORY", "8"), ("MAXMEMORY", "8Gi"), ("MAXMEMORY_POLICY", "lru")])
def test_a_malformed_value_is_refused(monkeypatch, name, value):
    monkeypatch.setenv(f"TIERING_REDIS_{name}", value)
    with pytest.raises(SettingsError, match=f"TIERING_REDIS_{name} "):
        load_server_settings()
