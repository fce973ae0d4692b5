"""`tiering scale`: add and remove Redis masters and PostgreSQL replicas."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from tiering.cli import output
from tiering.cli.common import Json
from tiering.model.scaling import Scaled
from tiering.model.text import format_bytes

app = typer.Typer(
    help="Add or remove Redis masters and PostgreSQL replicas.\n\nSee docs/optional/scaling.md.",
    no_args_is_help=True,
)


@app.command()
def show(as_json: Json = False) -> None:
    """Show the load of each Redis master and PostgreSQL server.

    For Redis, the column "in memory" counts all data on a master. The column "in use" counts only the data that was
    accessed recently or cannot be evicted.

    Examples:
        tiering scale show
    """
    _show_status(as_json, with_nodes=True)


@app.command()
def plan(as_json: Json = False) -> None:
    """Show whether a node would be added or removed, and why.

    Examples:
        tiering scale plan --json
    """
    _show_status(as_json)


@app.command()
def apply(
    to: Annotated[
        int | None, typer.Option(min=1, help="Scale to this number of Redis masters, regardless of the load.")
    ] = None,
    replicas: Annotated[int | None, typer.Option(min=0, help="Scale to this number of PostgreSQL replicas.")] = None,
    as_json: Json = False,
) -> None:
    """Add or remove nodes according to the load, or set their number.

    Your applications can keep running during the change.

    Examples:
        tiering scale apply
        tiering scale apply --to 6
        tiering scale apply --replicas 2
    """
    from tiering.scaling import api as scaling
    from tiering.settings import load_settings

    settings = load_settings()
    now = datetime.now(UTC)
    if to is None and replicas is None:
        redis, postgres = scaling.run_on_both_stores(
            settings, lambda store: scaling.autoscale_once(store, now, output.note), output.note
        )
        _emit_statuses(redis, postgres, as_json)
        return
    document: dict[str, Any] = {}
    rows = []
    if to is not None:
        cluster = scaling.open_scaled_store(settings, Scaled.REDIS)
        before = scaling.scale_to(cluster, to, now, output.note)
        document["redis"] = {"before": before, "nodes": to}
        rows.append(("Redis Cluster", before, to))
    if replicas is not None:
        before = scaling.scale_to(scaling.open_scaled_store(settings, Scaled.POSTGRESQL), replicas, now, output.note)
        document["postgresql"] = {"before": before, "nodes": replicas}
        rows.append(("PostgreSQL replicas", before, replicas))
    output.emit(document, as_json, output.Table("", ["store", "nodes before", "nodes now"], rows))


def _show_status(as_json: bool, with_nodes: bool = False) -> None:
    from tiering.scaling import api as scaling
    from tiering.settings import load_settings

    settings = load_settings()
    now = datetime.now(UTC)
    statuses = scaling.run_on_both_stores(settings, lambda store: scaling.inspect_store(store, now), output.note)
    _emit_statuses(*statuses, as_json, with_nodes)


def _emit_statuses(redis: Any, postgres: Any, as_json: bool, with_nodes: bool = False) -> None:
    tables = [*_redis_tables(redis, with_nodes), *_postgres_tables(postgres, with_nodes)]
    output.emit({"redis": output.plain(redis), "postgresql": output.plain(postgres)}, as_json, *tables)


def _redis_tables(status: Any, with_nodes: bool) -> list[output.Table]:
    if status is None:
        return []
    headers = ["nodes", "in use", "in memory", "decision", "reason", "not before"]
    row = (status.nodes, f"{status.used:.0%}", f"{status.taken:.0%}", *_decision_cells(status))
    tables = [output.Table("Redis Cluster", headers, [row])]
    if with_nodes:
        rows = [
            (node.master, node.slots, *map(format_bytes, (node.used_bytes, node.taken_bytes, node.bytes_max)))
            for node in status.use
        ]
        tables.append(output.Table("masters", ["master", "slots", "in use", "in memory", "limit"], rows))
    return tables


def _postgres_tables(status: Any, with_nodes: bool) -> list[output.Table]:
    if status is None:
        return []
    headers = ["replicas", "CPU usage", "decision", "reason", "not before"]
    used = "no data" if status.used is None else f"{status.used:.0%}"
    tables = [output.Table("PostgreSQL", headers, [(status.nodes, used, *_decision_cells(status))])]
    if with_nodes:
        rows = [(node.reader, f"{node.used:.0%}") for node in status.use]
        tables.append(output.Table("readers", ["reader", "CPU usage"], rows))
    return tables


def _decision_cells(status: Any) -> tuple[str, str, datetime | None]:
    return str(status.decision.action), status.decision.reason, status.decision.not_before
