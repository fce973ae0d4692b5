"""Derive the Prefect deployments and their schedules from the policy file and the configured servers.

The daily order, in UTC, is: hot to warm (01:00), compress (12:00), warm to cold (17:00), archive (19:00), expire
(20:00), clean up (21:30), check the files on S3 (23:00). Deployment names and schedule slugs must never change, even if
a slug names a frequency, because Prefect recognises a paused schedule by its slug.

Recoveries and failovers pause for approval, so they cannot rely on Prefect's concurrency limits. Prefect revokes the
concurrency lease of a paused run, and a run that cannot renew that lease kills itself. These flows instead take a lease
in an S3 bucket after the approval, and then check their plan again. If a recovery has only read access to the backups,
it warns and continues without the lease. `tiering failover` and automatic failovers do not take this lease, so that
they can resume a failover whose flow run hangs.

Temporary database servers cannot be passed between Prefect tasks. A flow that needs such servers therefore holds them
itself, and never uses Dask.

Rejected alternatives:

- Suspending the run while it waits for approval. The run would make a new plan when it resumes, which the approver has
  not seen.
- A Prefect global concurrency limit. Its slots would stay occupied after a power cut.
"""

from __future__ import annotations

import itertools
import operator
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tiering.errors import PolicyError
from tiering.model import Dataset, Policies, Span, StorageClass
from tiering.model.backup import BackupKind, BackupSchedule, StoreName, StoreStrategy, ZonedCron
from tiering.model.recovery import Objective
from tiering.model.scaling import Scaled
from tiering.model.scrub import BUDGET_GIB
from tiering.policy import backups, gateway, recovery, schedules, trading_names
from tiering.policy.classes import deployment_name
from tiering.policy.kinds import applies_to, rules_of
from tiering.policy.reader import PolicyKey, read_sections, suggest_name
from tiering.policy.scaling import parse_scaling
from tiering.policy.schedules import Schedule, cron_every_hours, cron_every_minutes
from tiering.policy.usage import MONGODB, REDIS, used_stores
from tiering.upgrade.readers.released_schedules import CLASS_SCHEDULES
from tiering.upgrade.readers.retired_keys import RETIRED_DEPLOYMENTS

BACKUP_KEY = "backup_key"
"""The entry in `Deployment.needs` for a deployment that cannot run without the backup key."""

_DELETES_TAG = "deletes-data"
_TRADING_TAG = "tradingagents"

_SELECTION = {"data_class": None, "dataset": None, "at": None, "dry_run": False}
_TRANSITIONS = {
    "hot_to_warm": (
        "hot_to_warm",
        1,
        ("Moves old rows of {} to the warm tier, including rows that arrived after their time range had been moved."),
    ),
    "compress": ("compression", 12, "Compresses the older data of {} in the warm tier."),
    "warm_to_cold": ("warm_to_cold", 17, "Moves old rows of {} from the database to Parquet files on S3."),
    "expire": (
        "retention",
        20,
        "Deletes the data of {} that is older than its retention period, unless a legal hold protects it.",
    ),
}
"""For each flow that moves data: the age setting that it applies, the hour of its daily run, and its description."""

_BACKUPS = {
    "postgresql-full": ("daily", "a full base backup of PostgreSQL"),
    "postgresql-incremental": ("four-hourly", "an incremental backup of PostgreSQL"),
    "mongodb-full": ("daily", "a consistent dump of MongoDB"),
    "redis-full": ("six-hourly", "an RDB snapshot of every Redis master with the slot map"),
    "redis-aof": ("daily", "a consistent copy of every Redis master's append-only files"),
    "application-data-full": ("hourly", "a snapshot of the application's files"),
    "configuration-full": ("daily", "a snapshot of the project's configuration"),
    "lake-full": ("hourly", "a backup of the S3 buckets for moved rows and files (only new objects are copied)"),
}
"""For each backup deployment: the suffix of its schedule's slug, and a description of the backup."""

_COMMANDS = {
    **dict.fromkeys(("hot-to-warm", "compress", "warm-to-cold", "archive", "expire"), "tiering run"),
    "sweep": "tiering sweep",
    "compact": "tiering compact",
    "scrub": "tiering scrub",
    "backup": "tiering backup {store} --kind {kind}",
    "test-restore": "tiering backups verify --store {store} --prove",
    "backup-retention": "tiering backups retention --apply",
    "dr-drill": "tiering drill --tier {tier}",
    "region-drill": "tiering drill --regions",
}
"""For each flow, the command that does its work and records that in the ledger."""

_MARKETS = {"CN": "Asia/Shanghai", "HK": "Asia/Hong_Kong", "US": "America/New_York"}
_WARMING = {
    "pre-market": (
        "0 8",
        "Caches yesterday's prices, the indicators, the news and each user's lists before the market opens.",
    ),
    "refresh-active": (
        "30 9",
        "Refreshes the cache for the stocks that users hold, watch or read when the market opens.",
    ),
    "refresh-popular": ("0 12", "At noon, refreshes the cached data of popular symbols."),
    "cache-summaries": (
        "30 16",
        "Caches market summaries, the day's prices and sentiment data after the market closes.",
    ),
}
"""For each cache warming mode: its minute and hour in the exchange's time (see access/plan/warming.py), and
description.
"""

_ADOPTION = {
    "survey": "Lists the collections of TradingAgents-CN, where they would be copied, and their invalid documents.",
    "copy": "Copies missing and changed data from TradingAgents-CN into Tiering, and verifies the whole copy.",
    "follow": "Copies the documents that TradingAgents-CN has written since the last run.",
    "verify": "Compares the database of TradingAgents-CN with Tiering's copy, in every tier.",
}


@dataclass(frozen=True, slots=True)
class Deployment:
    """The definition of one Prefect deployment, derived from the policy file.

    Attributes:
        function: The flow, as `module.function` in the package `flows`.
        needs: What the deployment cannot run without, out of `mongodb`, `redis` and `backup_key`.
        obstacle: Why its runs would fail, if the policy shows that. Its default schedule is then not used.
        pauses: Whether its runs wait for an approval. Prefect would kill such runs if they had a concurrency limit.
    """

    function: str
    name: str
    description: str
    tags: tuple[str, ...]
    parameters: Mapping[str, object] = field(default_factory=dict)
    schedules: tuple[Schedule, ...] = ()
    needs: frozenset[str] = frozenset()
    obstacle: str = ""
    pauses: bool = False

    @property
    def entrypoint(self) -> str:
        """The import path of the deployment's flow function."""
        return f"flows.{self.function}"

    @property
    def full_name(self) -> str:
        """The deployment's name in Prefect and in the `schedules:` section, such as `hot-to-warm/market-data`."""
        return f"{self.flow}/{self.name}"

    @property
    def flow(self) -> str:
        """The flow's name in Prefect, such as `hot-to-warm`."""
        return _to_kebab_case(self.function.rpartition(".")[2])

    @property
    def command(self) -> str:
        """The command that does the deployment's work without Prefect; empty if there is none."""
        return _COMMANDS.get(self.flow, "").format_map(self.parameters)


def derive_deployments(
    text: str, file: str, policies: Policies, *, has_platform: bool = False
) -> tuple[Deployment, ...]:
    """List the Prefect deployments that a valid policy file needs, with the default schedules or those from
    `schedules:`.
    """
    sections = read_sections(text, PolicyKey(file))
    stores = used_stores(text, file)
    strategies = backups.parse_strategy(text, file).stores
    tiers = recovery.parse_objectives(text, file).tiers if recovery.SECTION in sections else ()
    deployments = (
        *(
            deployment
            for policy in policies.classes
            for deployment in _move_deployments(policy.name, policies.of_class(policy.name))
        ),
        *_maintenance_deployments([dataset for dataset in policies.datasets if dataset.is_tiered], stores),
        *(deployment for strategy in strategies for deployment in _backup_deployments(strategy)),
        *(_backup_maintenance_deployments() if strategies else ()),
        *_drill_deployments(tiers, {strategy.store for strategy in strategies}),
        *(_region_deployments(policies.regions.backups[0]) if policies.regions else ()),
        *_scaling_deployments(parse_scaling(text, file), policies, stores),
        *(
            _cache_deployments()
            if policies.dataset(trading_names.BARS)
            and any(map(policies.dataset, trading_names.USER_TABLES))
            and REDIS in stores
            else ()
        ),
        *(_adoption_deployments(has_platform) if policies.dataset(trading_names.BARS) and MONGODB in stores else ()),
        *(_trim_deployments() if sections.get(gateway.SECTION) else ()),
    )
    overrides = schedules.parse_schedules(text, file)
    return tuple(
        _replace_schedules(deployment, overrides[deployment.full_name])
        if deployment.full_name in overrides
        else deployment
        for deployment in deployments
    )


def check_schedules(text: str, file: str, deployments: Sequence[Deployment]) -> Iterator[tuple[str, PolicyError, bool]]:
    """Yield `(deployment name, error, is_mistake)` for each entry in `schedules:` with an unknown deployment or
    parameter.

    `is_mistake` is false for an entry from Tiering's default policy file. Such an entry is merely left over when a data
    class or an age setting is removed from a copy of that file.
    """
    by_name = {deployment.full_name: deployment for deployment in deployments}
    at = PolicyKey(file, schedules.SECTION)
    for name, overrides in schedules.parse_schedules(text, file).items():
        if name in by_name:
            parameters = by_name[name].parameters
            for key in sorted({key for schedule in overrides for key in schedule.parameters} - parameters.keys()):
                yield name, (at / name).error(f"the flow has no parameter {key!r}", suggest_name(key, parameters)), True
        elif name in CLASS_SCHEDULES or (name in RETIRED_DEPLOYMENTS and not overrides):
            yield name, (at / name).error("the policy has no such deployment", "Remove the line."), False
        else:
            hint = f"{suggest_name(name, by_name)} The names have the form flow/deployment, as in Prefect."
            yield name, (at / name).error("the policy has no such deployment", hint), True


def _replace_schedules(deployment: Deployment, overrides: Sequence[Schedule]) -> Deployment:
    """Return the deployment with `overrides` in place of its default schedules.

    Each override reuses the slug of the default with the same parameters, so that a paused schedule remains paused.
    """
    free_slugs = {schedule.slug: schedule.parameters for schedule in deployment.schedules}
    stem = next(iter(free_slugs), deployment.full_name.replace("/", "-"))
    slugs: dict[int, str] = {}
    for matches, (index, schedule) in itertools.product((operator.eq, _is_either_empty), enumerate(overrides)):
        matching_slugs = [slug for slug, values in free_slugs.items() if matches(values, schedule.parameters)]
        if matching_slugs and index not in slugs:
            slugs[index] = matching_slugs[0]
            del free_slugs[matching_slugs[0]]
    taken_slugs = {schedule.slug for schedule in deployment.schedules}
    unused_slugs = (slug for slug in _numbered_slugs(stem) if slug not in taken_slugs)
    new_schedules = (
        replace(schedule, slug=slugs.get(index) or next(unused_slugs)) for index, schedule in enumerate(overrides)
    )
    return replace(deployment, schedules=tuple(new_schedules), obstacle="")


def _is_either_empty(left: Mapping[str, object], right: Mapping[str, object]) -> bool:
    return not (left and right)


def _numbered_slugs(slug: str) -> Iterator[str]:
    yield slug
    yield from (f"{slug}-{number}" for number in itertools.count(2))


def _cron_schedule(cron: str, slug: str) -> tuple[Schedule, ...]:
    return (Schedule(cron, slug=slug),)


def _zoned_schedules(crons: Sequence[ZonedCron], stem: str) -> tuple[Schedule, ...]:
    pairs = zip(crons, _numbered_slugs(stem), strict=False)
    return tuple(Schedule(cron.expression, cron.timezone, slug=slug) for cron, slug in pairs)


def _to_kebab_case(name: str) -> str:
    return name.replace("_", "-")


def _required_servers(datasets: Sequence[Dataset]) -> frozenset[str]:
    """Return the optional servers that a flow needs for these datasets.

    The result contains MongoDB if every dataset needs MongoDB, and is empty otherwise.
    """
    return frozenset({MONGODB} if all(MONGODB in rules_of(dataset).needs for dataset in datasets) else ())


def _move_deployments(data_class: str, datasets: Sequence[Dataset]) -> Iterator[Deployment]:
    """Yield a data class's Prefect deployments for moving, compressing and expiring data, if its datasets need them."""
    name = deployment_name(data_class)
    for flow, (_, _, description) in _TRANSITIONS.items():
        due_datasets = [dataset for dataset in datasets if applies_to(flow, dataset)]
        if due_datasets:
            default = _default_cron(flow, data_class, due_datasets), f"{_to_kebab_case(flow)}-{name}"
            warning_tags = (_DELETES_TAG,) if flow == "expire" else ()
            yield Deployment(
                f"lifecycle.{flow}",
                name,
                description.format(data_class),
                ("lifecycle", _to_kebab_case(flow), data_class, *warning_tags),
                _SELECTION | {"data_class": data_class},
                _cron_schedule(*CLASS_SCHEDULES.get(f"{_to_kebab_case(flow)}/{name}", default)),
                _required_servers(due_datasets),
            )


def _default_cron(flow: str, data_class: str, datasets: Sequence[Dataset]) -> str:
    """Return the default cron expression of a lifecycle flow for one data class.

    The flow runs four times within the shortest age that it applies, but at most hourly and at least daily. Hot-to-warm
    also runs at least once per `unit`, the length of the time ranges that are moved. The minute is derived from the
    class's name, so classes are staggered and adding a class reschedules no other.
    """
    age, hour, _ = _TRANSITIONS[flow]
    limits = [_span_hours(getattr(dataset.policy, age)) // 4 for dataset in datasets]
    limits += [_span_hours(dataset.unit) for dataset in datasets if flow == "hot_to_warm"]
    period = max(hours for hours in (1, 2, 3, 4, 6, 8, 12, 24) if hours <= max(1, min(limits)))
    minute = zlib.crc32(data_class.encode()) % 60
    if period == 24:
        return f"{minute} {hour} * * *"
    return cron_every_hours(
        period, minute // 2 + 10 * list(_TRANSITIONS).index(flow)
    )  # keeps the order within the hour


def _span_hours(span: Span) -> int:
    return (span.months * 28 + span.days) * 24 + span.hours


def _maintenance_deployments(datasets: Sequence[Dataset], stores: Collection[str]) -> Iterator[Deployment]:
    """Yield the Prefect deployments that are not tied to one data class, such as cleanup, archiving and compaction."""
    if archived_datasets := [dataset for dataset in datasets if applies_to("archive", dataset)]:
        text = "Moves old S3 objects to the cheaper storage class that the policy file sets for their age."
        times = _cron_schedule("0 19 * * *", "archive-all-daily")
        yield Deployment(
            "lifecycle.archive",
            "all",
            text,
            ("lifecycle", "archive"),
            _SELECTION,
            times,
            _required_servers(archived_datasets),
        )
    if any(StorageClass.DEEP_ARCHIVE in dict(dataset.storage) for dataset in datasets):
        text = (
            "Reports which objects S3 has finished restoring from Deep Archive. To request a restore, pass a dataset."
        )
        values = {"dataset": None, "begin": None, "end": None, "prefix": "", "days": 7, "speed": "Standard", "at": None}
        times = _cron_schedule("*/15 * * * *", "restores-all-quarter-hourly")
        yield Deployment("restores.rehydrate_objects", "all", text, ("lifecycle", "restores"), values, times)
    text = "Permanently deletes the old copies that are no longer kept for undo, and anything that crashed runs left."
    values = {"at": None, "dry_run": False}
    times = _cron_schedule("30 21 * * *", "sweep-all-daily")
    yield Deployment("sweep.sweep", "all", text, ("lifecycle", "sweep", _DELETES_TAG), values, times)
    text = "Makes Tiering's records, the databases and S3 consistent. Run it when a restore or failover is complete."
    yield Deployment(
        "reconcile.reconcile",
        "all",
        text,
        ("recovery", "reconcile"),
        values | {"accept_loss": False, "unattended": False},
    )
    if datasets and REDIS in stores:  # reads are counted in Redis
        text = "Makes frequently read data move later and rarely read data move earlier, within the policy's limits."
        times = _cron_schedule("15 * * * *", "placement-all-hourly")
        needs = _required_servers(datasets) | {REDIS}
        yield Deployment("placement.placement", "all", text, ("lifecycle", "placement"), _SELECTION, times, needs)
    if lake_datasets := [dataset for dataset in datasets if applies_to("compact", dataset)]:
        text = "Combines small Parquet files on S3, so that Iceberg readers have fewer files to open."
        times = _cron_schedule("0 22 * * 6", "compact-all-weekly")
        needs = _required_servers(lake_datasets)
        yield Deployment("compact.compact", "all", text, ("lifecycle", "compact"), _SELECTION, times, needs)
        text = "Checks the data files on S3, and repairs missing or damaged files. Each run reads a limited amount."
        values = {"dataset": None, "budget_gib": BUDGET_GIB, "dry_run": False}
        times = _cron_schedule("0 23 * * *", "scrub-all-daily")
        yield Deployment("scrub.scrub", "all", text, ("recovery", "scrub"), values, times)
        text = "Temporarily caches rows from S3 in the database for faster reads. Set the range with `begin` and `end`."
        values = {"dataset": min(lake_datasets, key=lambda dataset: dataset.name != trading_names.BARS).name}
        values |= {"begin": "2000-01-01T00:00:00Z", "end": "2000-01-02T00:00:00Z", "keep_for": "7d", "at": None}
        yield Deployment("rehydrate.rehydrate", "range", text, ("lifecycle", "rehydrate"), values, (), needs)


def _needs_to_restore(stores: Collection[StoreName]) -> frozenset[str]:
    return frozenset({BACKUP_KEY, *(server for server in (MONGODB, REDIS) if server in stores)})


def _backup_deployments(strategy: StoreStrategy) -> Iterator[Deployment]:
    """Yield a deployment for each kind of backup of a store, and for its test restores if they have a schedule."""
    store = str(strategy.store)
    needs = _needs_to_restore([strategy.store])
    tags = ("backup", store)
    proof = strategy.test_restore is None
    check = " by a test restore" if proof else ""
    if strategy.test_restore:
        name = _to_kebab_case(store)
        text = f"Verifies the newest {store} backup of each type by a test restore."
        times = _zoned_schedules(strategy.test_restore.crons, f"test-restore-{name}")
        yield Deployment("verification.test_restore", name, text, tags, {"store": store, "source": None}, times, needs)
    for schedule in strategy.schedules:
        name = _to_kebab_case(f"{store}-{schedule.kind}")
        frequency, content = _BACKUPS[name]
        values = {"store": store, "kind": str(schedule.kind), "source": None, "proof": proof, "if_changed": False}
        crons = [*map(ZonedCron, _cron_expressions(schedule)), *schedule.crons]
        times = _zoned_schedules(crons, f"backup-{name}-{frequency}")
        if strategy.is_followed:  # one deployment finds backups of every kind, whenever they end
            text = f"Records the backups that pgBackRest has taken, and verifies the newest{check}."
            times = _cron_schedule("7-59/15 * * * *", f"backup-{store}-follow")
            yield Deployment("backup.backup", name, text, tags, values | {"if_changed": True, "at": None}, times, needs)
            return
        text = f"Takes {content}, and verifies it{check}."
        yield Deployment("backup.backup", name, text, tags, values | {"at": None}, times, needs)
        can_compare = strategy.store in (StoreName.APPLICATION_DATA, StoreName.CONFIGURATION)
        if schedule.on_change and schedule.kind is BackupKind.FULL and can_compare:
            name = f"{_to_kebab_case(store)}-on-change"
            text = f"Takes and verifies {content} if anything has changed."
            times = _cron_schedule("5-59/10 * * * *", f"backup-{name}")
            yield Deployment("backup.backup", name, text, tags, values | {"if_changed": True, "at": None}, times, needs)


def _cron_expressions(schedule: BackupSchedule) -> Iterator[str]:
    """Convert a backup schedule's times of day into cron expressions.

    A regular interval, such as `every 15min`, becomes one expression. Otherwise there is one for each minute of the
    hour that is used.
    """
    if not schedule.times:
        return
    interval_minutes = 24 * 60 // len(schedule.times)
    if 60 % interval_minutes == 0 and schedule.times == backups.times_every(interval_minutes):
        yield cron_every_minutes(interval_minutes)
        return
    for minute in dict.fromkeys(start.minute for start in schedule.times):
        hours = [str(start.hour) for start in schedule.times if start.minute == minute]
        yield f"{minute} {'*' if len(hours) == 24 else ','.join(hours)} * * *"


def _backup_maintenance_deployments() -> Iterator[Deployment]:
    needs = frozenset({BACKUP_KEY})
    text = "Deletes the backups, WAL and oplog that are past their retention, and reports the reasons."
    values = {"at": None, "dry_run": False}
    times = _cron_schedule("45 5 * * *", "backup-retention-all-daily")
    yield Deployment(
        "backup.backup_retention", "all", text, ("backup", "retention", _DELETES_TAG), values, times, needs
    )
    text = (
        "Checks the WAL and oplog archives for gaps and lag, and checks that the monitor is running. The flow also "
        "starts automatically when a new gap appears."
    )
    times = _cron_schedule("55 * * * *", "log-gaps-all-minutely")
    yield Deployment("backup.log_gaps", "all", text, ("backup", "log"), {"at": None}, times, needs)
    text = "Recovers to a point in time, and can replace production data. Waits for your approval before it writes."
    target: dict[str, object] = {"to": "latest", "into": {}, "timeline": None, "incident": "complete_outage"}
    target |= {"cluster": "", "stores": None, "check": None, "directory": "recovered", "sessions": False}
    yield Deployment("drill.recover", "on-demand", text, ("recovery",), target, (), needs, pauses=True)
    text = "Gets rows back after a mistaken DELETE, UPDATE or DROP. Waits for your approval before it writes."
    rows: dict[str, object] = {"table": "", "to": None, "replace": False, "columns": None}
    rows |= {"into": "", "collection": False, "reason": ""}
    rows |= {"insert_missing": False, "fire": None, "suppress": None, "same_rows": False, "keep_hours": None}
    yield Deployment("repair.repair", "on-demand", text, ("recovery",), rows, (), needs, pauses=True)


def _drill_deployments(tiers: Sequence[Objective], backed_up: Collection[StoreName]) -> Iterator[Deployment]:
    """Yield a disaster recovery test deployment for each recovery tier, scheduled on Sundays from 06:00, half an hour
    apart.
    """
    for objective in tiers:
        tier = objective.tier
        (hour, minute) = divmod((330 + 30 * objective.tier) % 1440, 60)
        missing_stores = ", ".join(sorted(objective.stores.difference(backed_up)))
        yield Deployment(
            "drill.dr_drill",
            f"tier-{tier}",
            f"Tests the recovery of recovery group {tier} on temporary servers, and measures RTO and RPO.",
            ("recovery", "drill"),
            {"tier": tier, "incident": "complete_outage", "seed": None, "at": None, "check": None, "quick": False},
            _cron_schedule(f"{minute} {hour} * * 0", f"dr-drill-tier-{tier}-weekly"),
            _needs_to_restore(objective.stores),
            obstacle=missing_stores and f"{backups.SECTION} has no {missing_stores}",
        )


def _region_deployments(standby: str) -> Iterator[Deployment]:
    text = "Shows the replication status of all regions. The monitor starts it when a replica lags or catches up."
    yield Deployment("regions.replication", "all", text, ("regions",))
    text = "Makes another region the primary, after an outage or as a planned switchover. Waits for your approval."
    yield Deployment("regions.failover", "on-demand", text, ("regions", "recovery"), {"to": standby}, pauses=True)
    text = "Switches back to the original primary region without data loss. Waits for your approval."
    yield Deployment("regions.failback", "on-demand", text, ("regions", "recovery"), pauses=True)
    text = "Tests a failover while production keeps running. The run fails if a replica cannot be promoted in time."
    times = _cron_schedule("0 8 1 * *", "region-drill-monthly")
    needs = frozenset({BACKUP_KEY})  # for its signed report
    yield Deployment("regions.region_drill", "monthly", text, ("regions", "drill"), {"at": None}, times, needs)


def _scaling_deployments(
    scaled_stores: Collection[str], policies: Policies, stores: Collection[str]
) -> Iterator[Deployment]:
    """Yield an autoscaling deployment for Redis and for PostgreSQL if the `auto_scaling` section lists them.

    A policy with the TradingAgents-CN datasets also gets the deployment for an unlisted server, without a schedule.
    """
    for store, section, tag, node in (
        ("redis", Scaled.REDIS, "cache", "Redis Cluster node"),
        ("postgresql", Scaled.POSTGRESQL, "hot", "PostgreSQL replica"),
    ):
        if section in scaled_stores or (policies.dataset(trading_names.BARS) and store in stores):
            text = (
                f"Adds or removes a {node} according to the load. Runs every minute if `auto_scaling` in the policy "
                "file enables it."
            )
            times = _cron_schedule("* * * * *", f"autoscale-{store}-minutely") if section in scaled_stores else ()
            values = {"at": None, "store": store}
            needs = frozenset({store} & {REDIS})
            yield Deployment("scaling.autoscale", store, text, (tag, "scaling"), values, times, needs)


def _cache_deployments() -> Iterator[Deployment]:
    """Yield the deployments for cache warming and for predictive preloading.

    Warming is scheduled in each exchange's local time. The flow itself skips holidays.
    """
    needs = frozenset({REDIS})
    tags = ("cache", "warming", _TRADING_TAG)

    def market_schedule(cron: str, mode: str, market: str) -> Schedule:
        return Schedule(f"{cron} * * 1-5", _MARKETS[market], {"market": market}, f"warm-cache-{mode}-{market.lower()}")

    for mode, (cron, text) in _WARMING.items():
        values = {"mode": mode, "market": None, "at": None, "dry_run": False}
        times = tuple(market_schedule(cron, mode, market) for market in _MARKETS)
        yield Deployment("warming.warm_cache", mode, text, tags, values, times, needs)
    text = "Loads the Redis cache with the keys that are predicted to be read in the next ten minutes."
    values = values | {"mode": "predicted", "market": "CN"}
    times = (market_schedule("*/10 8-16", "predicted", "CN"),)
    yield Deployment("warming.warm_cache", "predicted", text, (*tags, "preload"), values, times, needs)
    text = "Moves the log of your applications' reads from Redis to S3, where it is used to predict future reads."
    yield Deployment(
        "preload.collect_reads",
        "reads",
        text,
        ("cache", "preload"),
        {},
        _cron_schedule("25 * * * *", "collect-reads-hourly"),
        needs,
    )
    text = "Trains the model that predicts which cache keys will be read. It is used only if it beats simple rules."
    times = _cron_schedule("45 18 * * *", "train-preload-desk-nightly")
    yield Deployment(
        "preload.train_preload",
        "desk",
        text,
        ("cache", "preload", _TRADING_TAG),
        {"market": "CN", "at": None},
        times,
        needs,
    )


def _trim_deployments() -> Iterator[Deployment]:
    text = "Moves old documents out of the MongoDB of TradingAgents-CN. Run `tiering gateway trim` once to enable it."
    yield Deployment(
        "gateway.trim",
        "all",
        text,
        ("gateway", _TRADING_TAG),
        {"at": None},
        _cron_schedule("37 19 * * *", "trim-all-daily"),
    )


def _adoption_deployments(has_platform: bool) -> Iterator[Deployment]:
    """Yield a Prefect deployment for each step of `tiering adopt`, which imports an existing TradingAgents-CN database.

    The `follow` step is scheduled only if TIERING_PLATFORM_URL is set, because its runs would otherwise fail.
    """
    for step, text in _ADOPTION.items():
        times = _cron_schedule("*/5 * * * *", "adopt-follow") if has_platform and step == "follow" else ()
        yield Deployment(
            "adopt.adopt", step, text, ("adopt", _TRADING_TAG), {"step": step}, times, frozenset({MONGODB})
        )
