"""`tiering scale`: add and remove Redis masters and PostgreSQL replicas."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from tiering.cli import output
from tiering.cli.common import Json
from tiering.model.text import format_bytes

app = typer.Typer(
    help="Add or remove Redis masters and PostgreSQL replicas.\n\nSee docs/guides/scaling.md.",
    no_args_is_help=True,
)


@app.command()
def show(as_json: Json = False) -> None:
    """Show the load of each Redis master and PostgreSQL server.

    For Redis, "in memory" is all data on a master and "in use" is the part that was accessed recently.

    Examples:
        tiering scale show
    """
    _inspect(as_json, with_nodes=True)


@app.command()
def plan(as_json: Json = False) -> None:
    """Show whether a node would be added or removed, and why.

    Examples:
        tiering scale plan --json
    """
    _inspect(as_json)


@app.command()
def apply(
    to: Annotated[int | None, typer.Option(min=1, help="Number of Redis masters, regardless of load.")] = None,
    replicas: Annotated[int | None, typer.Option(min=0, help="Number of PostgreSQL replicas.")] = None,
    as_json: Json = False,
) -> None:
    """Apply the scaling plan, or set the number of nodes.

    Clients keep running during the change.

    Examples:
        tiering scale apply
        tiering scale apply --to 6
        tiering scale apply --replicas 2
    """
    from tiering.scaling import api as scaling
    from tiering.scaling.postgres import PostgresStore
    from tiering.scaling.redis import RedisStore
    from tiering.settings import load_settings

    settings, now = load_settings(), datetime.now(UTC)
    if to is None and replicas is None:
        of_redis, of_postgres = scaling.on_both(
            settings, lambda store: scaling.step(store, now, output.note), output.note
        )
        _emit(of_redis, of_postgres, as_json)
        return
    document: dict[str, Any] = {}
    rows = []
    if to is not None:
        document = {"before": scaling.scale_to(RedisStore(settings), to, now, output.note), "nodes": to}
        rows.append(("Redis Cluster", document["before"], to))
    if replicas is not None:
        before = scaling.scale_to(PostgresStore(settings), replicas, now, output.note)
        document["postgresql"] = {"before": before, "nodes": replicas}
        rows.append(("PostgreSQL replicas", before, replicas))
    output.emit(document, as_json, output.Table("", ["store", "nodes before", "nodes now"], rows))


def _inspect(as_json: bool, with_nodes: bool = False) -> None:
    from tiering.scaling import api as scaling
    from tiering.settings import load_settings

    settings, now = load_settings(), datetime.now(UTC)
    found = scaling.on_both(settings, lambda store: scaling.inspect(store, now), output.note)
    _emit(*found, as_json, with_nodes)


def _emit(of_redis: Any, of_postgres: Any, as_json: bool, with_nodes: bool = False) -> None:
    """Print both results. Redis's fields are at the top level of the JSON document, for compatibility."""
    tables = [*_redis_tables(of_redis, with_nodes), *_postgres_tables(of_postgres, with_nodes)]
    output.emit((output.plain(of_redis) or {}) | {"postgresql": output.plain(of_postgres)}, as_json, *tables)


def _redis_tables(found: Any, with_nodes: bool) -> list[output.Table]:
    if found is None:
        return []
    heads = ["nodes", "in use", "in memory", "decision", "reason", "not before"]
    row = (found.nodes, f"{found.used:.0%}", f"{found.taken:.0%}", *_decision(found))
    tables = [output.Table("Redis Cluster", heads, [row])]
    if with_nodes:
        rows = [
            (one.master, one.slots, *map(format_bytes, (one.used_bytes, one.taken_bytes, one.bytes_max)))
            for one in found.use
        ]
        tables.append(output.Table("masters", ["master", "slots", "in use", "in memory", "limit"], rows))
    return tables


def _postgres_tables(found: Any, with_nodes: bool) -> list[output.Table]:
    if found is None:
        return []
    heads = ["replicas", "CPU usage", "decision", "reason", "not before"]
    used = "no data" if found.used is None else f"{found.used:.0%}"
    tables = [output.Table("PostgreSQL", heads, [(found.nodes, used, *_decision(found))])]
    if with_nodes:
        rows = [(one.reader, f"{one.used:.0%}") for one in found.use]
        tables.append(output.Table("readers", ["reader", "CPU usage"], rows))
    return tables


def _decision(found: Any) -> tuple[str, str, datetime | None]:
    return str(found.decision.action), found.decision.reason, found.decision.not_before
