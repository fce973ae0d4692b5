"""Commands for multi-region operation: `regions`, `failover`, `failback`, `mirror` and `guard`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output as out
from tiering.cli.common import Json, run_in_foreground

if TYPE_CHECKING:
    from pydantic import SecretStr

    from tiering.model.regions import Copy, Picture
    from tiering.regions.api.mirror import Mirrors

SHOWN_MAX = 1_000


def regions(
    lost: Annotated[
        Path | None, typer.Option(help="PostgreSQL's data directory of a replaced primary: count what nobody else got.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Show every region's stores: what each is, how far it is behind, and whether it can take over.

    Exit code 3: something is further behind than the policy allows, could not take over, or does not answer; with
    --lost: rows are lost.

    Example: `tiering regions`
    """
    from tiering.regions.api.status import look, read_region_policy
    from tiering.settings import load_settings

    settings = load_settings()
    if lost:
        _show_lost(lost, {settings.hot_pg_url, settings.warm_pg_url}, as_json)
        return
    show(look(settings, read_region_policy(settings.policies)), as_json)


def _show_lost(directory: Path, servers: Iterable[SecretStr], as_json: bool) -> None:
    from tiering.backup.stores.postgres.programs import PgTools
    from tiering.embedded.binaries import find_postgres_bin
    from tiering.regions.loss import count_lost

    found = count_lost(PgTools(find_postgres_bin()), directory, servers)
    heads = ["database", "table", "inserted", "updated", "deleted"]
    rows = [(one.database, one.table or "(not there)", one.inserted, one.updated, one.deleted) for one in found]
    out.emit({"lost": found}, as_json, out.table_of("rows that no other region got", heads, rows))
    if found:
        raise typer.Exit(out.DIFFERENCES)


def failover(
    to: Annotated[str, typer.Option(help="The region that takes over.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would be done; change nothing.")] = False,
    approve: Annotated[str, typer.Option(help="Your name; needs --confirm.")] = "",
    confirm: Annotated[str, typer.Option(help="The words that the plan shows.")] = "",
    as_json: Json = False,
) -> None:
    """Let another region take writes, after the primary was lost or stopped.

    Run it where the other region's stores are reached; it needs nothing of the lost one, and no Prefect. Ended
    anywhere, it is carried on by the same words, whoever writes them. Exit code 3 with --dry-run: not possible now.

    Example: `tiering failover --to us-west-2 --dry-run`
    """
    _switch(to, dry_run, approve, confirm, as_json)


def failback(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Say what would be done; change nothing.")] = False,
    approve: Annotated[str, typer.Option(help="Your name; needs --confirm.")] = "",
    confirm: Annotated[str, typer.Option(help="The words that the plan shows.")] = "",
    as_json: Json = False,
) -> None:
    """Let the policy's primary take writes again, once its stores are copies of those that do now. Nothing is lost.

    Refused unless all stores of the other region answer. Applications wait for some seconds.

    Example: `tiering failback --dry-run`
    """
    _switch("", dry_run, approve, confirm, as_json)


def _switch(to: str, dry_run: bool, approve: str, confirm: str, as_json: bool) -> None:
    from tiering.regions.api.failover import open_failover, switch
    from tiering.regions.api.status import read_region_policy
    from tiering.regions.plan.failover import without_loss
    from tiering.settings import load_settings

    settings = load_settings()
    policy = read_region_policy(settings.policies)
    one = open_failover(settings, policy, to or policy.primary, out.note)
    plan = one.plan() if to else without_loss(one.plan())
    table = out.table_of(f"{plan.to} would have", ["store", "everything until"], _until(plan.reached))
    if dry_run:
        out.emit(plan, as_json, table)
        for refusal in plan.refusals:
            out.note(refusal)
        out.note(plan.outlook)
        out.note(f"To approve: --approve NAME --confirm {plan.phrase!r}")
        raise typer.Exit(out.DIFFERENCES if plan.refusals else 0)
    done = switch(settings, one, plan, approve, confirm)
    steps = out.table_of(f"{done.to} has replaced {done.old}", ["step", "seconds"], done.seconds)
    out.emit(done, as_json, steps, out.table_of("", ["store", "everything until"], _until(done.reached)))


def show(picture: Picture, as_json: bool) -> None:
    """Print a picture; exit code 3 where there is something to say about it."""
    rows = [
        (region.name, copy.store, str(copy.role), _lag(copy), copy.why_not or "yes")
        for region in picture.regions
        for copy in region.copies
    ]
    document = {
        "at": picture.at,
        "primary": picture.primary,
        "regions": [
            {
                "region": region.name,
                "is_primary": region.name == picture.primary,
                "can_take_over": region.can_take_over,
                "why_not": region.why_not,
                "stores": [
                    {
                        "store": copy.store,
                        "role": copy.role,
                        "lag_s": copy.lag.total_seconds() if copy.lag is not None else None,
                        "reached": copy.reached,
                        "can_take_over": copy.can_take_over,
                        "why_not": copy.why_not,
                    }
                    for copy in region.copies
                ],
            }
            for region in picture.regions
        ],
        "problems": picture.problems,
    }
    out.emit(document, as_json, out.table_of("", ["region", "store", "role", "behind", "can take over"], rows))
    for problem in picture.problems:
        out.note(problem)
    if picture.problems:
        raise typer.Exit(out.DIFFERENCES)


def _until(reached: Sequence[tuple[str, datetime | None]]) -> list[tuple[str, str]]:
    """Write instants to the second: what came after them is lost."""
    return [(store, f"{at:%Y-%m-%d %H:%M:%S}Z" if at else "nothing has arrived") for store, at in reached]


def _lag(copy: Copy) -> str:
    return "" if copy.lag is None else f"{copy.lag.total_seconds():.1f} s"


def mirror(
    once: Annotated[bool, typer.Option("--once", help="Copy what is missing now, and end.")] = False,
    compare: Annotated[bool, typer.Option("--compare", help="Copy nothing; name every object that differs.")] = False,
    read: Annotated[bool, typer.Option("--read", help="With --compare: read every byte of the mirrors.")] = False,
    as_json: Json = False,
) -> None:
    """Copy this region's buckets into the other regions', as they are, until SIGTERM or Ctrl-C.

    It needs no key. What is deleted at home stays there for another undo window. `tiering up` runs it by itself.

    Examples: `tiering mirror` · `tiering mirror --once` · `tiering mirror --compare --read`
    """
    from tiering.regions.api.mirror import Mirrors

    if (once and compare) or (read and not compare):
        raise typer.BadParameter("--once and --compare exclude each other; --read belongs to --compare")
    service = Mirrors(out.note)
    if compare:
        _compare(service, read, as_json)
        return
    if once:
        service.once()
        document = service.result()
    else:
        document = run_in_foreground(service)
    rows = service.rows()
    out.emit(document, as_json, out.table_of("mirrored", list(rows[0]), [list(row.values()) for row in rows]))
    if once and any(row["failed"] for row in rows):
        raise typer.Exit(out.FAILED)


def _compare(service: Mirrors, read: bool, as_json: bool) -> None:
    objects, different, shown = 0, 0, []
    with out.progress("comparing") as advance:
        for pair, found in service.compare(read=read):
            objects += 1
            advance(1)
            if found:
                different += 1
                shown.append((pair.region, pair.target.bucket, found.key, str(found.kind), found.size_bytes))
                del shown[SHOWN_MAX:]
    columns = ["region", "bucket", "key", "difference", "size_bytes"]
    document = {
        "objects": objects,
        "differences": different,
        "first": [dict(zip(columns, row, strict=True)) for row in shown],
    }
    out.emit(document, as_json, out.table_of(f"{different:,} of {objects:,} objects differ", columns, shown))
    if different:
        raise typer.Exit(out.DIFFERENCES)


def guard(as_json: Json = False) -> None:
    """Keep this region the primary as long as that is sure, and fence it as soon as it is not.

    Run it as a service in every region that could be the primary. It renews a lease in the witness's bucket every 5 s;
    after 30 s without, PostgreSQL becomes read-only, MongoDB's primary steps down, and writes to Redis wait. Ended or
    killed, it fences as well, unless it is started again within that time.

    Example: `tiering guard`
    """
    from tiering.regions.api.guard import RegionGuard

    document = run_in_foreground(RegionGuard(out.note))
    out.emit(document, as_json, out.table_of("", list(document), [list(document.values())]))
