"""`tiering scale`: add and remove Redis masters and PostgreSQL replicas."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from tiering.cli import output as out
from tiering.cli.common import Json

app = typer.Typer(
    help="How many masters the Redis Cluster has, and replicas PostgreSQL; when one is added or taken away.",
    no_args_is_help=True,
)


@app.command()
def show(as_json: Json = False) -> None:
    """Show every master, what it has in memory, and how much of that was used lately; and every reader of PostgreSQL.

    Example: `tiering scale show`
    """
    _look(as_json, with_nodes=True)


@app.command()
def plan(as_json: Json = False) -> None:
    """Say whether a node would be added or taken away now, and why. Changes nothing.

    Example: `tiering scale plan --json`
    """
    _look(as_json)


@app.command()
def apply(
    to: Annotated[int | None, typer.Option(min=1, help="So many masters of Redis, whatever is in use.")] = None,
    replicas: Annotated[int | None, typer.Option(min=0, help="So many replicas of PostgreSQL.")] = None,
    as_json: Json = False,
) -> None:
    """Carry out what `plan` says, or have a number of nodes of your own; everybody goes on meanwhile.

    Examples: `tiering scale apply` · `tiering scale apply --to 6` · `tiering scale apply --replicas 2`
    """
    from tiering.scaling import api as scaling
    from tiering.scaling.postgres import PostgresStore
    from tiering.scaling.redis import RedisStore
    from tiering.settings import load_settings

    settings, now = load_settings(), datetime.now(UTC)
    if to is None and replicas is None:
        of_redis, of_postgres = scaling.on_both(settings, lambda store: scaling.step(store, now, out.note), out.note)
        _emit(of_redis, of_postgres, as_json)
        return
    document: dict[str, Any] = {}
    rows = []
    if to is not None:
        document = {"before": scaling.scale_to(RedisStore(settings), to, now, out.note), "nodes": to}
        rows.append(("Redis Cluster", document["before"], to))
    if replicas is not None:
        before = scaling.scale_to(PostgresStore(settings), replicas, now, out.note)
        document["postgresql"] = {"before": before, "nodes": replicas}
        rows.append(("PostgreSQL replicas", before, replicas))
    out.emit(document, as_json, out.table_of("", ["", "nodes before", "now"], rows))


def _look(as_json: bool, with_nodes: bool = False) -> None:
    from tiering.scaling import api as scaling
    from tiering.settings import load_settings

    settings, now = load_settings(), datetime.now(UTC)
    found = scaling.on_both(settings, lambda store: scaling.inspect(store, now), out.note)
    _emit(*found, as_json, with_nodes)


def _emit(of_redis: Any, of_postgres: Any, as_json: bool, with_nodes: bool = False) -> None:
    """Print both: Redis at the top of the JSON document, where it was before there was another."""
    tables = [*_redis_tables(of_redis, with_nodes), *_postgres_tables(of_postgres, with_nodes)]
    out.emit((out.plain(of_redis) or {}) | {"postgresql": out.plain(of_postgres)}, as_json, *tables)


def _redis_tables(found: Any, with_nodes: bool) -> list[out.Table]:
    if found is None:
        return []
    heads = ["nodes", "in use", "in memory", "decision", "why", "not before"]
    row = (found.nodes, f"{found.used:.0%}", f"{found.taken:.0%}", *_decision(found))
    tables = [out.table_of("Redis Cluster", heads, [row])]
    if with_nodes:
        rows = [
            (one.master, one.slots, *map(out.bytes_shown, (one.used_bytes, one.taken_bytes, one.bytes_max)))
            for one in found.use
        ]
        tables.append(out.table_of("masters", ["master", "slots", "in use", "in memory", "at most"], rows))
    return tables


def _postgres_tables(found: Any, with_nodes: bool) -> list[out.Table]:
    if found is None:
        return []
    heads = ["replicas", "processors in use", "decision", "why", "not before"]
    used = "no data" if found.used is None else f"{found.used:.0%}"
    tables = [out.table_of("PostgreSQL", heads, [(found.nodes, used, *_decision(found))])]
    if with_nodes:
        rows = [(one.reader, f"{one.used:.0%}") for one in found.use]
        tables.append(out.table_of("readers", ["reader", "processors in use"], rows))
    return tables


def _decision(found: Any) -> tuple[str, str, datetime | None]:
    return str(found.decision.action), found.decision.reason, found.decision.not_before
