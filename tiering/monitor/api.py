"""The service that watches: it looks at every store, judges the alerts, tells people, and shows a page."""

from __future__ import annotations

import math
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import MappingProxyType

from tiering.access.plan.calendars import EXCHANGES, sessions_for
from tiering.backup.sources import sources_of
from tiering.backup.vault.opening import vault_of
from tiering.context import load_policies
from tiering.model.backup import StoreName
from tiering.model.watched import Look, Series
from tiering.monitor.cache import CacheLook
from tiering.monitor.data import look_at_data
from tiering.monitor.plan import alerts, notices
from tiering.monitor.polling import Watched
from tiering.monitor.rounds import Rounds
from tiering.monitor.stores.host import look_at_disks
from tiering.monitor.stores.mongo import look_at_mongo
from tiering.monitor.stores.objects import BucketLook
from tiering.monitor.stores.postgres import look_at_postgres
from tiering.monitor.stores.redis import RedisLook
from tiering.monitor.stores.silences import list_silences
from tiering.monitor.web import Server
from tiering.recovery import notify
from tiering.recovery.evidence import newest_passed, signers_of
from tiering.regions.status import open_lag_collector
from tiering.service import Service, Tell
from tiering.settings import Settings, load_settings
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import Postgres

LOOK_SECONDS = 15.0
DATA_LOOKS = 20
"""The data itself is looked at each twentieth time: its answers change slowly, and cost more."""

REGION_LOOKS = 4
"""Once a minute."""

DRILL_LOOKS = 240
"""Once an hour: there are a few drills a month."""

ASK_SECONDS = 5.0

Also = Callable[[notices.News, alerts.Standings], None]


@contextmanager
def watch(
    settings: Settings, every_seconds: float, more: Mapping[str, Callable[[], Look]] = MappingProxyType({})
) -> Iterator[list[Watched]]:
    """Name every store that the settings name, to be looked at; close the connections at the end.

    `more`: what else is looked at, as often as the data.
    """
    policies = load_policies(settings.policies)
    looks: dict[str, Callable[[], Look]] = {}
    with ExitStack() as until_end:
        for source, url in sources_of(settings, StoreName.POSTGRESQL).items():
            database = until_end.enter_context(closing(Postgres(url, name := f"postgresql/{source}")))
            looks[name] = partial(look_at_postgres, database, name)
        for source, url in sources_of(settings, StoreName.MONGODB).items():
            server = until_end.enter_context(MongoServer(url, name := f"mongodb/{source}", ASK_SECONDS))
            looks[name] = partial(look_at_mongo, server, name)
        if settings.redis_url is not None:
            looks["redis"] = CacheLook(until_end.enter_context(closing(RedisLook(settings.redis_url, ASK_SECONDS))))
        stores = until_end.enter_context(open_stores(settings, policies))
        looks["s3"] = BucketLook(stores.objects, "s3")
        places = [Path.cwd(), settings.journal_dir, settings.scratch_dir or Path(tempfile.gettempdir())]
        looks["disks"] = partial(look_at_disks, places)
        found = [Watched(name, look, every_seconds) for name, look in looks.items()]
        found.append(Watched("data", lambda: look_at_data(stores, datetime.now(UTC)), DATA_LOOKS * every_seconds))
        if settings.backup_key is not None:
            found.append(Watched("drills", partial(_look_at_drills, settings), DRILL_LOOKS * every_seconds))
        found += [Watched(name, look, DATA_LOOKS * every_seconds) for name, look in more.items()]
        if look_at_copies := open_lag_collector(settings, until_end):
            found.append(Watched("regions", look_at_copies, REGION_LOOKS * every_seconds))
        yield found


def _look_at_drills(settings: Settings) -> Look:
    began = newest_passed(vault_of(settings), [signer.public for signer in signers_of(settings)])
    return Look({Series("drill_age"): (datetime.now(UTC) - began).total_seconds()} if began else {})


def silences_of(settings: Settings) -> Callable[[], dict[str, float]]:
    """Ask the ledger's database for silences, in seconds since 1970."""
    database = Postgres(settings.warm_pg_url, "silences")
    return lambda: {alert: until.timestamp() for alert, (until, _) in list_silences(database).items()}


class Monitor(Service):
    """Looks every LOOK_SECONDS, and serves its page meanwhile.

    Without `has_alerts` people are not told of alerts, only shown; `also` is told of them as well. `more`: see `watch`.
    """

    def __init__(
        self,
        tell: Tell,
        listen: str = "",
        has_alerts: bool = True,
        also: Also = lambda news, standings: None,
        seconds: float = math.inf,
        every_seconds: float = LOOK_SECONDS,
        more: Mapping[str, Callable[[], Look]] = MappingProxyType({}),
    ) -> None:
        self._tell, self._has_alerts, self._also, self._more = tell, has_alerts, also, more
        self._seconds, self._every = seconds, every_seconds
        self._settings = load_settings()
        self._listen = listen or self._settings.monitor_listen
        self.rounds: Rounds | None = None

    def run(self, stop: threading.Event) -> None:
        """Look until told to end, or the time is over."""
        settings = self._settings
        for market in EXCHANGES:  # two seconds of work, once: later it would keep a look waiting
            sessions_for(market, datetime.now(UTC))
        # Told by a thread of its own: a mail server that hangs must not keep the stores from being looked at.
        with ThreadPoolExecutor(1, "tell") as teller, watch(settings, self._every, self._more) as watched:

            def tell(news: notices.News, standings: alerts.Standings) -> None:
                teller.submit(self._say, news, standings)

            self.rounds = Rounds(
                watched,
                tell,
                silences_of(settings),
                settings.notify_urls is not None and self._has_alerts,
                file=settings.monitor_file,
            )
            with Server(self._listen, self.rounds, settings.monitor_login) as server:
                host, port = server.server_address[:2]
                threading.Thread(target=server.serve_forever, name="page", daemon=True).start()
                self._tell(f"watching {len(watched)} stores; http://{str(host)}:{port}")
                ends_at = time.monotonic() + self._seconds
                while not stop.is_set() and time.monotonic() < ends_at:
                    began = time.monotonic()
                    self.rounds.look()
                    stop.wait(max(0.0, min(began + self._every, ends_at) - time.monotonic()))
                server.shutdown()
                self.rounds.keep()

    def _say(self, news: notices.News, standings: alerts.Standings) -> None:
        title, body = notices.written(news, standings)
        self._tell(f"{title}: {body}")
        if self._has_alerts:
            notify.tell(self._settings.notify_urls, notify.Notice(title, body, is_good=not news.ringing))
            self._also(news, standings)

    def status(self) -> str:
        """Say what rings."""
        ringing = [name for name, one in self._standings().items() if one.is_ringing]
        return ", ".join(" ".join(filter(None, key)) for key in sorted(ringing)) or "nothing rings"

    def result(self) -> dict[str, object]:
        """Say what rings."""
        return {"ringing": sorted(key for key, one in self._standings().items() if one.is_ringing)}

    def _standings(self) -> alerts.Standings:
        return self.rounds.state.standings if self.rounds else {}
