"""Commands for multi-region operation: `regions`, `failover`, `failback`, `mirror` and `guard`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json, run_in_foreground
from tiering.cli.reconcile import reconciled_tables
from tiering.cli.startup import report_ready
from tiering.model.regions import MONGO_UNCOUNTED, describe_uncounted
from tiering.model.text import TimeStyle, format_time, plural

if TYPE_CHECKING:
    from tiering.model.regions import Copy, Picture
    from tiering.regions import MirrorService
    from tiering.settings import Settings

SHOWN_MAX = 1_000

DryRun = Annotated[
    bool,
    typer.Option("--dry-run", help="Show the plan and the phrase that --confirm needs, without changing anything."),
]
Approve = Annotated[
    str, typer.Option(help="Give your name to approve the switch of regions. This option requires --confirm.")
]
Confirm = Annotated[
    str, typer.Option(help="Confirm the switch of regions by repeating the phrase that --dry-run printed.")
]
AbortOption = Annotated[
    bool,
    typer.Option(
        "--abort",
        help="Cancel an unfinished switch, so that the old primary accepts writes again. A switch of regions "
        "can be cancelled only if no server has been promoted yet.",
    ),
]


def regions(
    lost: Annotated[
        Path | None,
        typer.Option(
            help="After a failover, count the rows that were never replicated. Pass the PostgreSQL data "
            "directory of the former primary."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Show each region's replication lag and readiness to fail over.

    The exit code is 3 if a replica lags more than the policy allows, cannot take over or does not respond. With --lost,
    the exit code is 3 if the former primary has rows that were not replicated before the failover. See
    docs/optional/regions.md.

    Examples:
        tiering regions
        tiering regions --lost /srv/old-primary
    """
    from tiering.regions import collect_status, read_region_policy
    from tiering.settings import load_settings

    settings = load_settings()
    if lost:
        _show_lost_rows(lost, settings, as_json)
        return
    _show_regions(collect_status(settings, read_region_policy(settings.policies)), as_json)


def _show_lost_rows(directory: Path, settings: Settings, as_json: bool) -> None:
    from tiering.regions import count_lost_rows, read_regions

    # On the old primary's host, the server that can answer is in another region.
    configuration = read_regions(settings)
    places = configuration.places.values() if configuration else [settings]
    urls = [url for place in places for url in (place.hot_pg_url, place.warm_pg_url) if url]
    losses = count_lost_rows(directory, dict.fromkeys(urls))
    headers = ["database", "table", "inserted", "updated", "deleted"]
    rows = [(loss.database, loss.table or "(not found)", loss.inserted, loss.updated, loss.deleted) for loss in losses]
    output.emit({"lost": losses}, as_json, output.Table("rows that were not replicated", headers, rows))
    if any(place.hot_mongo_url for place in places):
        output.note(f"Only PostgreSQL was counted. {MONGO_UNCOUNTED}")
    if losses:
        raise typer.Exit(output.DIFFERENCES)


def failover(
    to: Annotated[str, typer.Option(help="Make this region the new primary.")],
    dry_run: DryRun = False,
    approve: Approve = "",
    confirm: Confirm = "",
    abort: AbortOption = False,
    as_json: Json = False,
) -> None:
    """Promote another region after the primary is lost or stopped.

    Run this command on a host that can reach the servers of the new region. A failover needs neither the old region nor
    Prefect. If the failover is interrupted, anyone can resume it with the same confirmation phrase. The last step runs
    `tiering reconcile` in the new region. The exit code is 3 if --dry-run finds that a failover is not possible now.
    It is also 3 after a failover that may have lost rows or writes. See docs/optional/regions.md.

    Examples:
        tiering failover --to us-west-2 --dry-run
        tiering failover --to us-west-2 --abort --dry-run
    """
    (_abort_failover if abort else _switch_region)(to, dry_run, approve, confirm, as_json)


def failback(
    dry_run: DryRun = False,
    approve: Approve = "",
    confirm: Confirm = "",
    abort: AbortOption = False,
    as_json: Json = False,
) -> None:
    """Switch back to the original primary region after a failover.

    The servers of the original region must be replicas of the current primary. The databases and buckets of the current
    primary must be reachable. No data is lost, but applications have to wait for a few seconds.

    Examples:
        tiering failback --dry-run
    """
    (_abort_failover if abort else _switch_region)("", dry_run, approve, confirm, as_json)


def _switch_region(to: str, dry_run: bool, approve: str, confirm: str, as_json: bool) -> None:
    from tiering.regions import plan_switch, read_region_policy, run_switch
    from tiering.settings import load_settings

    settings = load_settings()
    policy = read_region_policy(settings.policies)
    operation, plan = plan_switch(settings, policy, to, output.note)
    table = output.Table(f"data in {plan.to}", ["store", "complete up to"], _complete_until_rows(plan.reached))
    if dry_run:
        output.emit(plan, as_json, table)
        if plan.refusals:
            output.notes((f"{plan.to} cannot take over:", *plan.refusals))
        else:
            output.notes((plan.outlook, *plan.notes, f"To approve: --approve NAME --confirm {plan.phrase!r}"))
        raise typer.Exit(output.DIFFERENCES if plan.refusals else 0)
    result = run_switch(settings, operation, plan, approve, confirm)
    steps = output.Table(f"{result.to} has replaced {result.old}", ["step", "seconds"], result.seconds)
    reached = output.Table("", ["store", "complete up to"], _complete_until_rows(result.reached))
    output.emit(result, as_json, steps, reached, *(reconciled_tables(result.reconciled) if result.reconciled else ()))
    if result.uncounted:
        output.note(describe_uncounted(result.old, result.uncounted))
    if not result.is_lossless:
        raise typer.Exit(output.DIFFERENCES)


def _abort_failover(to: str, dry_run: bool, approve: str, confirm: str, as_json: bool) -> None:
    from tiering.regions import abort_failover
    from tiering.settings import load_settings

    plan = abort_failover(load_settings(), to, approve, confirm, output.note, dry_run=dry_run)
    if dry_run:
        output.notes(plan.refusals or (plan.outlook, f"To approve: --approve NAME --confirm {plan.phrase!r}"))
    output.emit(plan, as_json)
    raise typer.Exit(output.DIFFERENCES if dry_run and plan.refusals else 0)


def _show_regions(picture: Picture, as_json: bool) -> None:
    """Print the status of the regions, and exit with 3 if there are problems."""
    rows = [
        (region.name, copy.store, str(copy.role), _format_lag(copy), copy.why_not or "yes")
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
                "stores": list(map(_copy_fields, region.copies)),
            }
            for region in picture.regions
        ],
        "problems": picture.problems,
        "lease": picture.lease,
    }
    output.emit(document, as_json, output.Table("", ["region", "store", "role", "lag", "can take over"], rows))
    if picture.lease and not as_json:
        output.note(str(picture.lease))
    output.exit_on_problems(picture.problems, output.DIFFERENCES)


def _copy_fields(copy: Copy) -> dict[str, object]:
    return {
        "store": copy.store,
        "role": copy.role,
        "lag_s": copy.lag.total_seconds() if copy.lag is not None else None,
        "reached": copy.reached,
        "can_take_over": copy.can_take_over,
        "why_not": copy.why_not,
    }


def _complete_until_rows(reached: Sequence[tuple[str, datetime | None]]) -> list[tuple[str, str]]:
    """Return table rows with the time up to which each store is replicated.

    Times are shown to the second, because everything written after them is lost.
    """
    return [(store, format_time(at, TimeStyle.SECOND) if at else "no data yet") for store, at in reached]


def _format_lag(copy: Copy) -> str:
    return "" if copy.lag is None else f"{copy.lag.total_seconds():.1f} s"


def mirror(
    once: Annotated[bool, typer.Option("--once", help="Copy the missing objects once, and then exit.")] = False,
    compare: Annotated[
        bool,
        typer.Option("--compare", help="List the objects that differ between the regions, without copying anything."),
    ] = False,
    read: Annotated[
        bool, typer.Option("--read", help="With --compare, read every byte of the copies in the other regions.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Replicate this region's S3 buckets to the other regions.

    The command runs until SIGTERM or Ctrl-C, and `tiering up` starts it automatically. The command copies objects
    unchanged, so it does not need the backup key. When an object is deleted in this region, the other regions keep it
    for as long as the policy file allows changes to be undone.

    Examples:
        tiering mirror
        tiering mirror --once
        tiering mirror --compare --read
    """
    from tiering.regions import MirrorService

    if (once and compare) or (read and not compare):
        raise typer.BadParameter("--once cannot be combined with --compare, and --read requires --compare")
    service = MirrorService(output.note)
    if compare:
        _compare_mirrors(service, read, as_json)
        return
    if once:
        service.run_once()
        document = service.result()
    else:
        document = run_in_foreground(service)
    rows = service.counter_rows()
    output.emit(document, as_json, output.Table("mirrored", list(rows[0]) if rows else [], map(dict.values, rows)))
    if once and (service.unmirrored or any(row["failed"] or row["archived"] for row in rows)):
        raise typer.Exit(output.FAILED)


def _compare_mirrors(service: MirrorService, read: bool, as_json: bool) -> None:
    objects = 0
    diff_count = 0
    rows = []
    with output.progress("comparing") as advance:
        for pair, diff in service.compare(read=read):
            objects += 1
            advance(1)
            if diff:
                diff_count += 1
                rows.append((pair.region, pair.target.bucket, diff.key, str(diff.kind), diff.size_bytes))
                del rows[SHOWN_MAX:]
    columns = ["region", "bucket", "key", "difference", "size_bytes"]
    document = {
        "objects": objects,
        "differences": diff_count,
        "first": [dict(zip(columns, row, strict=True)) for row in rows],
    }
    title = f"differences ({diff_count:,} in {plural(objects, 'object')})"
    output.emit(document, as_json, output.Table(title, columns, rows))
    if diff_count or service.unmirrored:
        raise typer.Exit(output.DIFFERENCES)


def guard(as_json: Json = False) -> None:
    """Prevent split-brain by blocking writes in an isolated region.

    Run this command as a service in every region that can become the primary. Every 5 seconds, the command renews the
    primary region's lease (a lock that expires) in a bucket that all regions share (the witness bucket). If the primary
    region cannot renew its lease for 30 seconds, PostgreSQL blocks writes, the MongoDB primary steps down, and
    writes to Redis are paused. Database writes are blocked if this command stops and is not restarted within 30
    seconds.

    Examples:
        tiering guard
    """
    from tiering.regions import RegionGuard

    service = RegionGuard(_log)
    report_ready()
    document = run_in_foreground(service)
    output.emit(document, as_json, output.record_table("", document))


def _log(text: str) -> None:
    output.note(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {text}")
