"""Parse `disaster_recovery.components`: the test queries ("probes") that show whether a recovered component works."""

from __future__ import annotations

import json
import re
import shlex

from tiering.model.backup import StoreName
from tiering.model.recovery import Component, Probe, ProbeQuery
from tiering.policy.reader import PolicyKey

PG = StoreName.POSTGRESQL
MONGO = StoreName.MONGODB
REDIS = StoreName.REDIS
LAKE = StoreName.LAKE
FILES = StoreName.APPLICATION_DATA
CONFIG = StoreName.CONFIGURATION

WRITES_POSTGRES = "PostgreSQL accepts writes and the audit trail is intact"
WRITES_MONGO = "MongoDB accepts writes and lists its collections"
WRITES_REDIS = "every slot is served"
PLANS_MOVES = "the moves that are due"
READS_LAKE = "every object in the ledger"
READS_FILES = "every file of the snapshot"

BUILT_IN_PROBES = (
    Probe(WRITES_REDIS, Component.REDIS, frozenset({REDIS})),
    Probe(WRITES_POSTGRES, Component.POSTGRESQL_PRIMARY, frozenset({PG})),
    Probe(WRITES_MONGO, Component.MONGODB, frozenset({MONGO})),
    Probe(PLANS_MOVES, Component.BATCH_JOBS, frozenset({PG, MONGO, CONFIG})),
    Probe(READS_LAKE, Component.ARCHIVAL_DATA, frozenset({PG, LAKE})),
    Probe(READS_FILES, Component.ARCHIVAL_DATA, frozenset({FILES})),
)
"""The checks for the built-in components, which the policy file need not define. `recovery/probes.py` runs them."""

KEYS = ("name", "store", "query", "database", "min_rows", "timeout")
QUERY_STORES = (PG, MONGO, REDIS, LAKE)
DATABASES = ("hot", "warm")
MONGO_OPTIONS = {"find": ("filter", "projection", "sort", "skip", "limit", "hint"), "aggregate": ("pipeline", "hint")}
REDIS_READS = (
    *("GET", "MGET", "EXISTS", "HGET", "HMGET", "HGETALL", "HLEN", "LINDEX", "LRANGE", "LLEN"),
    *("SISMEMBER", "SMEMBERS", "SCARD", "ZSCORE", "ZRANGE", "ZREVRANGE", "ZCARD", "XRANGE", "XREVRANGE", "XLEN"),
)

_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}")
_MONGO_EXAMPLE = """Write a command as JSON in quotes: '{"find": "orders", "sort": {"created_at": -1}, "limit": 1}'."""


def read_components(body: object, at: PolicyKey) -> dict[str, tuple[Probe, ...]]:
    """Parse `disaster_recovery.components`, and return the test queries that are run for each component after a
    recovery.
    """
    if not isinstance(body, dict):
        raise at.error(
            "the value must be a mapping of component names",
            'Write, for example, api: {store: postgresql, query: "…"}.',
        )
    return {name: _read_component(name, value, at / name) for name, value in body.items()}


def _read_component(name: object, body: object, at: PolicyKey) -> tuple[Probe, ...]:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise at.error(
            "the component name is not valid. Use up to 63 characters from a-z, 0-9 and _, starting with a letter"
        )
    if name in list(Component):
        raise at.error(
            "a component with this name is built in, and cannot be redefined",
            "Give your component another name, and list both components in the recovery group under `tiers`.",
        )
    if not isinstance(body, list):
        return (_read_probe(name, body, "its query", at),)
    probes = tuple(_read_probe(name, entry, f"query {index + 1}", at / index) for index, entry in enumerate(body))
    if not probes:
        raise at.error(
            "a component needs at least one probe (a query that a recovery drill runs). Add an entry with "
            "`store` and `query`"
        )
    if len({probe.name for probe in probes}) != len(probes):
        raise at.error("two probes have the same name. Give each probe (test query) of the component its own `name`")
    return probes


def _read_probe(component: str, body: object, default_name: str, at: PolicyKey) -> Probe:
    fields = at.read_mapping(body, KEYS)
    if "store" not in fields:
        raise (at / "store").error("this required key is missing", f"Write one of {', '.join(QUERY_STORES)}.")
    store = StoreName((at / "store").read_choice(fields["store"], [str(store) for store in QUERY_STORES], "store"))
    name = _read_text(fields.get("name", default_name), at / "name", "Write a few words for the drill's report.")
    if store is REDIS and fields.keys() <= {"name", "store"}:
        return Probe(name, component, frozenset({REDIS}))
    if "database" in fields and store not in (PG, MONGO):
        raise (at / "database").error(
            "this key applies only to postgresql and mongodb", "Remove the key from the policy file."
        )
    rows_min = fields.get("min_rows", 0)
    if isinstance(rows_min, bool) or not isinstance(rows_min, int) or rows_min < 0:
        raise (at / "min_rows").error(f"{rows_min!r} is not a number of rows", "Write a whole number, for example 1.")
    hint = _MONGO_EXAMPLE if store is MONGO else "Write the query that the component makes, in quotes."
    text = _read_text(fields.get("query"), at / "query", hint)
    if store is MONGO:
        _check_mongo_query(text, at / "query")
    if store is REDIS:
        _check_redis_command(text, at / "query")
    database = (at / "database").read_choice(fields.get("database", DATABASES[0]), DATABASES, "database")
    timeout = (at / "timeout").read_duration(fields["timeout"]) if "timeout" in fields else None
    # The ledger, which lists the lake's files, is in PostgreSQL.
    stores = frozenset({PG, LAKE} if store is LAKE else {store})
    return Probe(name, component, stores, ProbeQuery(store, text, database, rows_min, timeout))


def _read_text(value: object, at: PolicyKey, hint: str) -> str:
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise at.error("this required key is missing" if value is None else "the value must be text", hint)
    return value.strip()


def _check_mongo_query(text: str, at: PolicyKey) -> None:
    try:
        command = json.loads(text)
    except (ValueError, RecursionError) as exc:
        raise at.error(f"the value is not JSON: {exc}", _MONGO_EXAMPLE) from None
    verb = next((name for name in MONGO_OPTIONS if isinstance(command, dict) and name in command), None)
    if verb is None or not isinstance(command[verb], str) or not command[verb]:
        raise at.error("the value must be a find or aggregate command that names a collection", _MONGO_EXAMPLE)
    at.read_mapping(command, (verb, *MONGO_OPTIONS[verb]))
    stages = command.get("pipeline", None if verb == "aggregate" else [])
    if not isinstance(stages, list) or not all(isinstance(stage, dict) for stage in stages):
        raise (at / "pipeline").error("the value must be a list of stages of a MongoDB aggregation")
    if any(stage.keys() & {"$out", "$merge"} for stage in stages):
        raise (at / "pipeline").error(
            "$out and $merge write data, but the test query of a recovery drill may only read. Remove those stages"
        )


def _check_redis_command(text: str, at: PolicyKey) -> None:
    try:
        words = shlex.split(text)
    except ValueError as exc:
        raise at.error(f"the value is not a Redis command: {exc}") from None
    if words[0].upper() not in REDIS_READS:
        raise at.error(
            f"{words[0]!r} is not a command that the test query of a recovery drill may use",
            f"Use one of {', '.join(REDIS_READS)}.",
        )
    if len(words) < 2:
        raise at.error("the Redis command has no key", "Write, for example, GET config:version.")
