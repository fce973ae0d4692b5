"""Query the servers for their versions, their settings and the privileges of Tiering's user.

Nothing is written. `plan/doctor.py` turns the results into the findings of `tiering doctor`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from typing import Any

from pydantic import SecretStr
from pymongo.errors import PyMongoError
from redis.exceptions import NoPermissionError, ResponseError

from tiering import errors
from tiering.model.servers import MongoFacts, RedisFacts
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, ROUTER_MESSAGE, MongoServer
from tiering.stores.mongo.server.inventory import read_inventory
from tiering.stores.redis.errors import connect_node, connect_redis, map_redis_errors
from tiering.stores.redis.snapshot import count_field_expiry

_COMMANDS = ("psync", "config", "migrate")
_MOVE_ACTIONS = {"find", "insert", "update", "remove", "createCollection", "createIndex", "dropCollection"}


def mongo_facts(url: SecretStr, name: str, databases: Sequence[str] = ()) -> MongoFacts:
    """Inspect a MongoDB server, and the rights of Tiering's user on the `databases` whose documents are moved."""
    with MongoServer(url, name) as server:
        info = server.read_server_info()
        refusal = ""
        try:
            server.oplog().find_one({}, {"ts": 1})
        except PyMongoError as exc:
            refusal = str(exc).split(", full error:")[0]
        series: list[str] = []
        with contextlib.suppress(PyMongoError, errors.TieringError):
            series += read_inventory(server).time_series
        with map_errors("inspect", name):
            login = server.client.admin.command("connectionStatus", showPrivileges=True)["authInfo"]
            hello = server.client.admin.command("hello")
            if not login["authenticatedUsers"]:
                server.databases()  # fails if the server requires a login
    privileges = login.get("authenticatedUserPrivileges", [])
    user = next(((account["user"], account["db"]) for account in login["authenticatedUsers"]), ("", ""))
    roles = _missing_roles(privileges, bool(refusal)) if user[0] else ()
    roles = (
        roles if info["replica_set"] else tuple(role for role in roles if role[1] != RECOVERY_DATABASE)
    )  # it is only read
    unwritable = tuple(database for database in databases if user[0] and not _may_move(privileges, database))
    return MongoFacts(
        str(info["version"]), str(info["replica_set"]), refusal, tuple(series), user, roles,
        is_router=hello.get("msg") == ROUTER_MESSAGE, is_primary=hello["isWritablePrimary"], unwritable=unwritable,
    )  # fmt: skip


def _granted_actions(privileges: list[dict[str, Any]], *databases: str) -> set[str]:
    resources = [{"anyResource": True}, {"cluster": True}, *({"db": name, "collection": ""} for name in databases)]
    return {action for grant in privileges if grant["resource"] in resources for action in grant["actions"]}


def _may_move(privileges: list[dict[str, Any]], database: str) -> bool:
    actions = _granted_actions(privileges, "", database)
    return "anyAction" in actions or actions >= _MOVE_ACTIONS


def _missing_roles(privileges: list[dict[str, Any]], is_oplog_refused: bool) -> tuple[tuple[str, str], ...]:
    """Return the (role, database) pairs that the MongoDB user still needs for backups.

    A user who may not list every database would back up only some of them, without any error.
    """
    actions_on = partial(_granted_actions, privileges)
    may_read = actions_on("") >= {"listDatabases", "listCollections", "listIndexes", "find"} and "find" in actions_on(
        "config"
    )
    has_role = {
        ("backup", "admin"): may_read and not is_oplog_refused,
        ("readWrite", RECOVERY_DATABASE): actions_on("", RECOVERY_DATABASE) >= {"find", "insert", "update"},
    }
    return tuple(role for role, is_present in has_role.items() if not is_present and "anyAction" not in actions_on())


def redis_facts(url: SecretStr) -> RedisFacts:
    """Inspect a Redis server, or any node of a cluster."""
    with map_redis_errors("inspect", "Redis"), closing(connect_redis(url)) as client:
        node = client.get_default_node() if hasattr(client, "get_default_node") else None
        routing = {"target_nodes": node} if node else {}
        info = client.info(**routing)
        commands = client.execute_command("COMMAND INFO", *_COMMANDS, **routing)
    if isinstance(commands, dict):
        missing = tuple(command for command in _COMMANDS if command not in commands)
    else:
        missing = tuple(name for name, reply in zip(_COMMANDS, commands, strict=True) if not reply)
    name = "Valkey" if info.get("server_name") == "valkey" else "Redis"
    version = info.get("valkey_version") or info["redis_version"]
    return RedisFacts(
        f"{name} {version}", bool(info.get("cluster_enabled")), str(info.get("maxmemory_policy", "")),
        int(info.get("maxmemory", 0)), missing, count_field_expiry(info), _may_replicate(url),
    )  # fmt: skip


def _may_replicate(url: SecretStr) -> bool:
    with map_redis_errors("inspect", "Redis"), closing(connect_node(url)) as node:
        try:
            node.execute_command("REPLCONF")  # does nothing without arguments
        except ResponseError as exc:
            return not isinstance(exc, NoPermissionError)
    return True
