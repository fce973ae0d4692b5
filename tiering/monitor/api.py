"""The monitor service, which polls the databases and buckets, sends alerts and serves the status page."""

from __future__ import annotations

import math
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import override

from tiering import errors
from tiering.access.plan import EXCHANGES, sessions_for
from tiering.backup import IdleCheckFilter, open_catalogue, open_vault, sources_of
from tiering.backup.api import backed_up_stores
from tiering.config.prefect_api import ui_address
from tiering.context import load_policies
from tiering.context.jobs import require_valid_policy
from tiering.context.saved_policy import SavedPolicy
from tiering.errors import PolicyError, SettingsError, TieringError
from tiering.hooks.loader import load_platform
from tiering.model.backup import StoreName
from tiering.model.buckets import is_azure, is_directory
from tiering.model.watched import Sample, Series
from tiering.monitor.backups import collect_archive_gaps, collect_backups
from tiering.monitor.data import (
    collect_damage,
    collect_data,
    collect_divergences,
    collect_obstacles,
    collect_quarantines,
)
from tiering.monitor.docs import DataDocs
from tiering.monitor.jobs import JobCollector, collect_stopped_services
from tiering.monitor.outbox import MESSAGES_MAX, Outbox
from tiering.monitor.overdue_rows import collect_overdue_rows
from tiering.monitor.pages.site import MonitorSite
from tiering.monitor.pages.sources import PageSources
from tiering.monitor.ping import send_ping
from tiering.monitor.plan import alerts, notices
from tiering.monitor.plan.freshness import FreshnessTracker
from tiering.monitor.plan.replicas import ReplicaTracker
from tiering.monitor.plan.state import MonitorState
from tiering.monitor.polling import ANSWER_SECONDS, PolledStore, Poller
from tiering.monitor.record import RunningMarker
from tiering.monitor.runs import RunCollector
from tiering.monitor.slots import collect_unreachable_slots
from tiering.monitor.stores.collectors import (
    BucketCollector,
    RedisCollector,
    collect_disks,
    collect_mongo,
    collect_postgres,
)
from tiering.monitor.thresholds import load_alert_rules
from tiering.monitor.unfinished import collect_unfinished_work
from tiering.monitor.web import MonitorServer
from tiering.policy import trading_names
from tiering.process.service import Reporter, Service
from tiering.recovery import Notice, last_passed_at, signers_of
from tiering.regions import open_lag_collector
from tiering.settings import Settings, load_prefect_server, load_settings, read_policies, read_variables
from tiering.stores.ledger.silences import list_silences
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.objects.backups import open_backup_location
from tiering.stores.objects.directory import INCOMING
from tiering.stores.opening import Stores, open_stores
from tiering.stores.postgres.connection import Postgres

POLL_SECONDS = 15.0
TIMEOUT_SECONDS = 5.0
PING_SECONDS = 55.0
MINUTE_POLLS = 4
ARCHIVE_POLLS = 8
DATA_POLLS = 20
IDLE_ARCHIVE_POLLS = 60
HOUR_POLLS = 240
"""The number of polls between two readings of the age of the last disaster recovery test, or of overdue rows.

This and the constants above are intervals for expensive metrics that change slowly: 1, 2, 5, 15 and 60 minutes.
"""

Collector = Callable[[], Sample]
Check = tuple[str, Collector, int]
"""A periodic check: a name for what it reads, its collector function, and the number of polls between runs."""


@contextmanager
def open_targets(settings: Settings, every_seconds: float, *, records: bool = True) -> Iterator[list[PolledStore]]:
    """Yield the monitor's polling targets for all configured stores, and close their connections on exit."""
    policies = load_policies(settings.policies)
    has_backups = bool(backed_up_stores(settings))
    collectors: dict[str, Collector] = {}
    with ExitStack() as stack:
        for source, url in sources_of(settings, StoreName.POSTGRESQL).items():
            database = stack.enter_context(closing(Postgres(url, name := f"postgresql/{source}")))
            collectors[name] = partial(collect_postgres, database, name, ReplicaTracker(name))
        for source, url in sources_of(settings, StoreName.MONGODB).items():
            server = stack.enter_context(MongoServer(url, name := f"mongodb/{source}", TIMEOUT_SECONDS))
            collectors[name] = partial(collect_mongo, server, name, ReplicaTracker(name))
        if settings.redis_url is not None:
            collectors["redis"] = stack.enter_context(closing(RedisCollector(settings.redis_url, TIMEOUT_SECONDS)))
        stores = stack.enter_context(open_stores(settings, policies))
        reuse_seconds = (MINUTE_POLLS - 0.5) * every_seconds
        collectors["s3"] = BucketCollector(stores.objects, "s3", reuse_seconds)
        directories = [Path.cwd(), settings.journal_dir, settings.scratch_dir or Path(tempfile.gettempdir())]
        if has_backups and (settings.backup_dir or settings.backup_s3_url or is_azure(settings.backup_bucket)):
            collectors["backups"] = BucketCollector(open_backup_location(settings), "backups", reuse_seconds)
        directories += [settings.backup_dir / INCOMING] if settings.backup_dir else []
        directories += [Path(settings.lake_bucket, INCOMING)] if is_directory(settings.lake_bucket) else []
        collectors["disks"] = partial(collect_disks, directories)
        targets = [PolledStore(name, collect, every_seconds) for name, collect in collectors.items()]
        checks: list[Check] = [
            ("the datasets", partial(_collect_data, settings, stores, FreshnessTracker()), DATA_POLLS),
            ("the ledger", partial(collect_quarantines, stores), MINUTE_POLLS),
            ("unfinished work", partial(collect_unfinished_work, stores), MINUTE_POLLS),
            ("the tables' obstacles", partial(collect_obstacles, stores), DATA_POLLS),
            ("overdue rows", lambda: collect_overdue_rows(stores, datetime.now(UTC)), HOUR_POLLS),
            ("the lake's objects", partial(collect_damage, stores), DATA_POLLS),
            ("the high-water marks", partial(collect_divergences, stores, records), DATA_POLLS),
        ]
        if has_backups and settings.backup_key:
            checks.append(("the drill reports", partial(_collect_drill_age, settings), HOUR_POLLS))
        targets += _targets_of(checks, every_seconds)
        if settings.platform_url is not None:
            collect_gateway = stack.enter_context(load_platform().open_gateway_collector(settings, stores))
            targets.append(PolledStore("gateway", collect_gateway, every_seconds))
        if collect_lag := open_lag_collector(settings, stack):
            targets.append(PolledStore("regions", collect_lag, MINUTE_POLLS * every_seconds))
        yield targets


@contextmanager
def open_job_targets(settings: Settings, every_seconds: float, *, records: bool = True) -> Iterator[list[PolledStore]]:
    """Yield the polling targets that monitor the policy, its jobs and services, and Prefect if it is configured."""
    checks: list[Check] = [("the policy", partial(_collect_policy, settings), 1)]
    if backed_up_stores(settings) and settings.backup_key:
        catalogue = open_catalogue(settings)
        checks.append(("the backups", partial(collect_backups, settings, catalogue), DATA_POLLS))
        idle_filter = IdleCheckFilter(IDLE_ARCHIVE_POLLS * every_seconds)
        checks.append(("the archives", partial(collect_archive_gaps, settings, catalogue, idle_filter), ARCHIVE_POLLS))
        checks.append(("the replication slots", partial(collect_unreachable_slots, settings), DATA_POLLS))
    elif backed_up_stores(settings):
        checks.append(("the backups", _refuse_without_key, DATA_POLLS))
    with ExitStack() as stack:
        stores = stack.enter_context(open_stores(settings, load_policies(settings.policies)))
        targets = []
        if server := load_prefect_server():
            stack.callback(server.close)
            targets.append(PolledStore("prefect", RunCollector(server), MINUTE_POLLS * every_seconds))
        checks.append(("the jobs", JobCollector(settings, stores, server, records=records), DATA_POLLS))
        checks.append(("the services", partial(collect_stopped_services, settings, stores), DATA_POLLS))
        yield [*_targets_of(checks, every_seconds), *targets]


@contextmanager
def open_all_targets(
    settings: Settings, every_seconds: float, extra_checks: Sequence[Check] = (), *, records: bool = True
) -> Iterator[list[PolledStore]]:
    """Yield everything that the monitor, `tiering health` and `tiering doctor` evaluate their alerts on."""
    with (
        open_targets(settings, every_seconds, records=records) as stores,
        open_job_targets(settings, every_seconds, records=records) as jobs,
    ):
        yield [*stores, *jobs, *_targets_of(list(extra_checks), every_seconds)]


def _collect_policy(settings: Settings) -> Sample:
    series = Series("policy_invalid")
    try:
        require_valid_policy(settings.policies)
    except PolicyError as exc:
        return Sample({series: 1.0}, details={series: str(exc)})
    return Sample({series: 0.0})


def _refuse_without_key() -> Sample:
    raise SettingsError("check", "the backups", "the policy asks for backups, but TIERING_BACKUP_KEY is not set")


def _targets_of(checks: list[Check], every_seconds: float) -> list[PolledStore]:
    return [
        PolledStore(f"check of {subject}", collect, polls * every_seconds, is_server=False)
        for subject, collect, polls in checks
    ]


def _collect_data(settings: Settings, stores: Stores, tracker: FreshnessTracker) -> Sample:
    return collect_data(stores, datetime.now(UTC), backed_up_stores(settings), tracker)


def _collect_drill_age(settings: Settings) -> Sample:
    began_at = last_passed_at(open_vault(settings), [signer.public_key for signer in signers_of(settings)])
    return Sample({Series("drill_age"): (datetime.now(UTC) - began_at).total_seconds()} if began_at else {})


def _prefect_url() -> str:
    """Return the address of the Prefect UI for links; empty if it is unknown."""
    (lines, exported) = read_variables()
    server = load_prefect_server()
    url = ui_address((lines | exported).get("PREFECT_UI_URL") or (server.address if server else ""))
    return url if url.startswith(("http://", "https://")) else ""


class Monitor(Service):
    """The monitor service, which polls all servers every POLL_SECONDS, sends alerts and serves the status page.

    Args:
        report: A function that receives progress messages and the text of every notification.
        listen: The `host:port` on which the web pages are served. The default comes from the settings.
        has_alerts: Whether notifications are sent. If False, alerts are only shown.
        also: An additional function that receives each notification.
        seconds: The monitor exits after running for this long.
        extra_checks: The checks of packages that this one cannot import.
    """

    def __init__(
        self,
        report: Reporter,
        listen: str = "",
        has_alerts: bool = True,
        also: Callable[[notices.Notification, alerts.AlertStates], object] = lambda notification, states: None,
        seconds: float = math.inf,
        extra_checks: Sequence[Check] = (),
    ) -> None:
        self._extra_checks = extra_checks
        self._pinged_at = -math.inf
        self._ping_problem = ""
        self._report = report
        self._has_alerts = has_alerts
        self._also = also
        self._seconds = seconds
        self._settings = load_settings()
        self._listen = listen or self._settings.monitor_listen
        self._poller: Poller | None = None
        self._is_listening = False
        self._events: deque[tuple[notices.Notification, alerts.AlertStates]] = deque(maxlen=MESSAGES_MAX)
        file = self._settings.monitor_file
        urls = self._settings.notify_urls if has_alerts else None
        self._outbox = Outbox(urls, file and file.with_name(f"{file.name}.outbox"), report)
        self._marker = RunningMarker(file)

    @override
    def run(self, stop: threading.Event) -> None:
        file = self._settings.policies
        policy = SavedPolicy(file, read_policies(file))
        ends_at = math.inf
        docs = DataDocs(Postgres(self._settings.warm_pg_url, "the ledger"), file)
        # Deliveries have their own thread, so that a mail server that hangs does not delay polling.
        with ThreadPoolExecutor(1, "notify") as sender:
            while True:
                with self._serve(docs) as poller:
                    ends_at = min(ends_at, time.monotonic() + self._seconds)
                    if not self._poll(poller, sender, policy, stop, ends_at):
                        return
                self._report("the policy has changed")

    @contextmanager
    def _serve(self, docs: DataDocs) -> Iterator[Poller]:
        """Yield a poller for the current policy, and serve its pages meanwhile."""
        settings = self._settings
        login = settings.monitor_login
        if not login:
            hint = "Set it to `user:password`. The pages show sample rows and the reasons of legal holds."
            raise errors.SettingsError("read settings", "TIERING_MONITOR_LOGIN", "the monitor has no login", hint)
        policies = load_policies(settings.policies)
        if any(map(trading_names.has_trading_hours, policies.datasets)):
            for market in EXCHANGES:  # loading the calendars takes two seconds, which would delay a poll
                sessions_for(market, datetime.now(UTC))
        with self.open_poller(POLL_SECONDS) as poller, open_stores(settings, policies) as stores:
            site = MonitorSite(
                poller, PageSources(settings, stores), _prefect_url(), delivery_problems=self._outbox.problems
            )
            with (
                MonitorServer(self._listen, poller, login, docs, site) as server,
                closing(self._marker),  # the first to close: a stop does not wait long for the others
            ):
                host, port = server.server_address[:2]
                self._listen = f"{self._listen.rpartition(':')[0]}:{port}"  # a port that was chosen stays
                threading.Thread(target=server.serve_forever, name="page", daemon=True).start()
                self._is_listening = True
                self._marker.touch()
                self._report(f"watching the stores; http://{str(host)}:{port}")
                yield poller
                server.shutdown()

    def _poll(
        self, poller: Poller, sender: ThreadPoolExecutor, policy: SavedPolicy, stop: threading.Event, ends_at: float
    ) -> bool:
        """Poll until it is time to stop, or until another policy has been saved. Return True in the second case."""
        delivery: Future[None] | None = None
        while not stop.is_set() and time.monotonic() < ends_at:
            if text := policy.poll():
                policy.applied = text
                return True
            began_at = time.monotonic()
            self._marker.touch()
            poller.poll()
            if delivery is None or delivery.done():
                delivery = sender.submit(self.deliver, time.time())
                delivery.add_done_callback(self._report_failure)
            stop.wait(max(0.0, min(began_at + POLL_SECONDS, ends_at) - time.monotonic()))
        return False

    @contextmanager
    def open_poller(self, every_seconds: float, answer_seconds: float = ANSWER_SECONDS) -> Iterator[Poller]:
        """Yield a `Poller` for all targets, and save its state on exit.

        Its notifications are queued until `deliver` is called.
        """
        settings = self._settings
        with (
            closing(Postgres(settings.warm_pg_url, "silences")) as ledger,
            open_all_targets(settings, every_seconds, self._extra_checks) as targets,
        ):
            poller = Poller(
                targets,
                self._notify,
                lambda: {alert: until.timestamp() for alert, (until, _) in list_silences(ledger).items()},
                settings.notify_urls is not None or not self._has_alerts,  # without alerts, Prometheus notifies
                answer_seconds,
                settings.monitor_file,
                self._marker.touched_at(),
                load_alert_rules(settings.policies),
            )
            if self._poller:
                poller.resume(self._poller)
            self._poller = poller
            yield poller
            poller.save()

    def deliver(self, now: float) -> None:
        """Send the notifications that are due, including those that a channel has not accepted before, or ping."""
        self._outbox.deliver(now)
        self._ping()
        while self._events:
            self._also(*self._events.popleft())

    def _ping(self) -> None:
        url = self._settings.ping_url
        is_well = self._poller is not None and self._poller.is_well() and not self._outbox.problems()
        if url and is_well and time.monotonic() - self._pinged_at >= PING_SECONDS:
            self._pinged_at = time.monotonic()
            problem = send_ping(url)
            if problem and problem != self._ping_problem:
                self._report(problem)
            self._ping_problem = problem

    def _report_failure(self, delivery: Future[None]) -> None:
        if exc := delivery.exception():
            # The message of a library's exception may contain a channel's URL, which is a secret.
            problem = str(exc) if isinstance(exc, TieringError) else type(exc).__name__
            self._report(f"delivering a notification failed: {problem}")

    def _notify(self, notification: notices.Notification, state: MonitorState) -> None:
        title, body = notices.format_notification(notification, state.alerts, state.details)
        self._report(f"{title}: {body}")
        if self._has_alerts:
            self._outbox.add(Notice(title, body, is_good=not notification.firing), state.now)
            self._events.append((notification, state.alerts))

    @override
    def is_ready(self) -> bool:
        return self._is_listening

    @override
    def status(self) -> str:
        return ", ".join(" ".join(filter(None, key)) for key in self._firing_alerts()) or "no alert is firing"

    @override
    def result(self) -> dict[str, object]:
        return {"ringing": self._firing_alerts()}

    def _firing_alerts(self) -> list[alerts.Key]:
        return alerts.firing_keys(self._poller.state.alerts) if self._poller else []
