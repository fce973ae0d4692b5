"""Connect as an application's client does, to find out whether it could use the cache. Changes no key."""

from __future__ import annotations

from pydantic import SecretStr

from tiering import errors
from tiering.access.plan.keys import KINDS
from tiering.access.stores.cache.servers import CacheServers

TIMEOUT_SECONDS = 5.0

_FIND_DENIED = """
-- ARGV: a key of each kind. Returns the first command that the user may not run.
local calls = {{'GET'}, {'MGET'}, {'SET', ''}, {'DEL'}, {'UNLINK'}, {'PTTL'}, {'GETRANGE', 0, 0}, {'SETRANGE', 0, ''}}
for _, key in ipairs(ARGV) do
  for _, command in ipairs(calls) do
    if not redis.acl_check_cmd(command[1], key, unpack(command, 2)) then return command[1] .. ' ' .. key end
  end
end
"""


async def find_bypass_cause(url: SecretStr) -> str:
    """Return why clients bypass the cache on one of its masters, or an empty string."""
    servers = CacheServers(url, epoch=0)
    keys = [f"{kind.name}:*" for kind in KINDS]
    try:
        for server in await servers.masters(TIMEOUT_SECONDS):
            denied = await server.call("EVAL", _FIND_DENIED, 0, *keys, seconds=TIMEOUT_SECONDS)
            if server.restriction:
                return server.restriction
            if isinstance(denied, bytes):
                return f"NOPERM for {denied.decode()}"
            if denied is not None:
                return server.unavailable(denied).cause
    except errors.StoreUnavailable as exc:
        return exc.cause
    finally:
        servers.close()
    return ""
