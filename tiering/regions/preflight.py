"""Check the privileges and preconditions of a failover before any writes are blocked.

Whether each replica can be promoted is already part of the replication status, so this module checks only the
failover's other steps. The checks leave one test object in the witness, the S3 bucket that records which region is the
primary. They leave nothing else behind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from pydantic import SecretStr

from tiering import errors
from tiering.model.regions import SwitchPlan
from tiering.regions.buckets import MIRROR_PREFIX
from tiering.regions.lease import RegionLease
from tiering.regions.servers import manual_stores, mongo_servers, open_promoter, postgres_fence, postgres_servers
from tiering.regions.stores.mongo import RegionMembers, denial_reason
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import RegionSettings
from tiering.stores.objects.opening import open_region_bucket
from tiering.stores.objects.ownership import require_own_bucket
from tiering.stores.postgres.connection import fetch
from tiering.stores.postgres.standby import RegionPostgres, flush_wal, is_standby

_Check = tuple[str, Callable[[], str | None]]
"""The name of the thing being checked, and a function that returns or raises its problem."""

_TARGET = """SELECT quote_ident(current_user), has_table_privilege(to_regclass('tiering.heartbeat'), 'INSERT'),
                    current_setting('default_transaction_read_only')::boolean"""


def complete_plan(regions: Mapping[str, RegionSettings], lease: RegionLease, plan: SwitchPlan) -> SwitchPlan:
    """Add the manual steps and the failed preflight checks to a failover plan, before the lease is taken."""
    if plan.refusals:
        return plan
    if plan.old in regions and manual_stores(regions[plan.old]):
        # A guard cannot fence the stores that a person promotes.
        plan = replace(plan, is_guarded=False)
    obstacles = find_obstacles(regions, lease, plan.old, plan.to, is_planned=plan.is_planned)
    plan = replace(plan, refusals=tuple(map(": ".join, obstacles)), manual=manual_stores(regions[plan.to]))
    if plan.old not in regions:
        return plan

    # Privileges are replicated, so the standbys can answer for an old region that is lost.
    weaknesses = find_weak_fences(regions[plan.old], regions[plan.old if plan.is_planned else plan.to])
    return replace(
        plan,
        weak_fences=tuple(f"{store}: {weakness}" for store, weakness in weaknesses.items() if weakness),
        refusing=tuple(store for store, weakness in weaknesses.items() if not weakness),
    )


def find_weak_fences(region: RegionSettings, reachable: RegionSettings) -> dict[str, str | None]:
    """Return why a client could get past the fence of each of a region's PostgreSQL servers, or None if it could not.

    The servers of `reachable` are inspected, which is either that region or one with its standbys.
    """
    weaknesses = {}
    for source, url in postgres_servers(reachable).items():
        with suppress(errors.TieringError):  # the status and the other checks report it
            fence = postgres_fence(region, source, url)
            weaknesses[fence.name] = fence.weakness()
    return weaknesses


def find_obstacles(
    regions: Mapping[str, RegionSettings], lease: RegionLease, old: str, to: str, *, is_planned: bool
) -> list[tuple[str, str]]:
    """List (subject, cause) for each problem that would stop a failover after writes have been blocked.

    With `is_planned`, the old region is checked too.
    """
    checks: list[_Check] = [
        ("the witness", lease.require_exclusive),
        *_target_checks(regions[to], to, lease, is_planned),
    ]
    if is_planned:
        checks += _incumbent_checks(regions[old], old, regions[to])
    with ThreadPoolExecutor(len(checks), "preflight") as pool:
        return [(subject, cause) for subject, cause in pool.map(_run_check, checks) if cause]


def _run_check(check: _Check) -> tuple[str, str | None]:
    subject, find_cause = check
    try:
        return subject, find_cause()
    except errors.TieringError as exc:
        return subject, f"{exc.cause}. {exc.hint}".rstrip(". ")


def _target_checks(region: RegionSettings, name: str, lease: RegionLease, is_planned: bool) -> Iterator[_Check]:
    yield f"{name}, backup bucket", partial(lease.require_writable, name)
    if region.s3_url:
        yield f"{name}, files bucket", partial(_check_files_writable, region)
    for source, url in postgres_servers(region).items():
        yield f"{name}, postgresql/{source}", partial(_check_standby, region, source, url, is_planned)
    for source, url in mongo_servers(region).items():
        yield f"{name}, mongodb/{source}", partial(_check_secondary, url, is_planned)


def _incumbent_checks(region: RegionSettings, name: str, target: RegionSettings) -> Iterator[_Check]:
    if region.s3_url and target.s3_url:
        yield "the lake's mirror", partial(_check_lake, target)
    for source, url in postgres_servers(region).items():
        yield f"{name}, postgresql/{source}", partial(_check_primary, region, source, url, target)
    for source, url in mongo_servers(region).items():
        yield f"{name}, mongodb/{source}", partial(_check_members, region, source, url, target)


def _check_lake(region: RegionSettings) -> None:
    is_named = "lake_bucket" in region.model_fields_set
    require_own_bucket(open_region_bucket(region, region.lake_bucket), "lake_bucket", is_named=is_named)


def _check_files_writable(region: RegionSettings) -> None:
    records = PlainRecords(open_region_bucket(region, region.files_bucket))
    records.put(f"{MIRROR_PREFIX}probe", b"")
    records.discard([f"{MIRROR_PREFIX}probe"])


def _check_standby(region: RegionSettings, source: str, url: SecretStr, is_planned: bool) -> str | None:
    with closing(RegionPostgres(url, source)) as database:
        with database.transaction("inspect", source, read_only=True) as connection:
            [(user, may_insert, is_fenced)] = fetch(connection, _TARGET)

        # The privilege is NULL if the heartbeat table does not exist.
        if may_insert is False:
            return (
                f"{user} could not make a test write after the promotion; run GRANT INSERT ON tiering.heartbeat TO "
                f"{user}"
            )
        if is_fenced and (cause := postgres_fence(region, source, url).fencing_obstacle()):
            return f"the server has a fence (a block on writes) that could not be lifted: {cause}"
        promoter = open_promoter(region, source)
        return (
            promoter.promotion_obstacle(is_planned=True) if promoter and is_planned and is_standby(database) else None
        )


def _check_secondary(url: SecretStr, is_planned: bool) -> str | None:
    with closing(RegionMembers(url, "MongoDB")) as members:
        member = members.most_advanced()
        if is_planned and not members.has_remote_members(member):
            return (
                "its replica set has no member elsewhere: list only a region's own members in its URL."
                " For the embedded stack, run `tiering stack up --regions 2`"
            )
        return denial_reason(member, {"insert"}, "make a test write: grant the role readWrite")


def _check_primary(region: RegionSettings, source: str, url: SecretStr, target: RegionSettings) -> str | None:
    if source not in postgres_servers(target):
        return "the other region has no replica of this server"
    with closing(RegionPostgres(url, source)) as database:
        if is_standby(database):
            return "the server is a standby: resume or abort the failover to its region first"

        # The drain has to flush the WAL after the fence, so check now that this works.
        if (promoter := open_promoter(target, source)) is None or promoter.streams_log:
            flush_wal(database)
    return postgres_fence(region, source, url).fencing_obstacle()


def _check_members(region: RegionSettings, source: str, url: SecretStr, target: RegionSettings) -> str | None:
    if source not in mongo_servers(target):
        return "the other region has no replica of this server"
    if "mongodb" in region.manual_promotion:
        is_manual = "mongodb" in target.manual_promotion
        return (
            None
            if is_manual
            else (
                "Tiering does not block writes on this server, so TIERING_MANUAL_PROMOTION must list it in both regions"
            )
        )
    with closing(RegionMembers(url, source)) as members:
        return members.fencing_obstacle()
