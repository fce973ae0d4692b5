"""An idle installation makes few S3 requests, and nothing that waits for its archives notices."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qs, urlsplit

import pytest

from deployments.runtime.services import make_service
from tests.recovery.sites import drill_latest
from tests.suites.faults.power_cuts import POLICY, TABLE
from tests.support.servers.http_proxy import http_proxy
from tests.support.setups.archived import archived
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until
from tiering.backup import api
from tiering.backup.postgres.wal.idle import IdleCheckFilter
from tiering.model.backup import StoreName
from tiering.model.recovery import Incident

pytestmark = pytest.mark.slow

PG = StoreName.POSTGRESQL
MONGO = StoreName.MONGODB
MONGO_BACKUPS = "backup_strategy:\n  mongodb: {full: daily 03:00 UTC, log: continuous, retention: 7d}\n"
REQUESTS_MAX = 27
"""In three minutes: a tenth of the 277 that an upload for each heartbeat led to."""


def install(site, policy):
    drop_spare_databases(site.stack, ("trading_warm", "template0"))
    (site.directory / "deployments" / "policies.yaml").write_text(policy.replace("rpo: 1h", "rpo: 1min"))
    (site.directory / "deployments" / "readings.sql").write_text(TABLE)
    site.ok("install")
    site.ok("heartbeat", "--seconds", 1)


@contextmanager
def running(*names):
    """Run services of `tiering up`, and yield their messages."""
    messages = []
    stop = threading.Event()
    with ThreadPoolExecutor(len(names)) as pool:
        services = [make_service(name, messages.append) for name in names]
        futures = [pool.submit(service.run, stop) for service in services]
        try:
            wait_until(lambda: all(service.is_ready() for service in services), f"{names} are ready")
            yield messages
        finally:
            stop.set()
    for future in futures:
        future.result()


def await_heartbeats(site, count):
    newest = "SELECT max(seq) FROM tiering.heartbeat"
    last = site.sql(newest)[0][0] + count
    while (missing := last - site.sql(newest)[0][0]) > 0:
        site.sql("SELECT pg_sleep(%s)", (min(missing, 10),))
        wait_until(lambda: site.sql(newest)[0][0] > last - missing, "a heartbeat")


def describe(request):
    url = urlsplit(request.path)
    if prefix := parse_qs(url.query).get("prefix"):
        return f"LIST {prefix[0].split('/')[0]}"
    return " ".join([request.method, *url.path.split("/")[2:3]])


def test_an_idle_installation_makes_a_tenth_of_the_requests_and_keeps_its_rpo():
    requests = []
    with archived() as site, http_proxy(site.setting("s3_url"), requests.append) as proxy, site.entered():
        env = site.directory / ".env"
        monitor = "TIERING_MONITOR_LISTEN=127.0.0.1:0\nTIERING_MONITOR_LOGIN=me:secret\n"
        env.write_text(env.read_text().replace(site.setting("s3_url"), proxy) + monitor)
        install(site, POLICY)
        with running("postgresql-log", "heartbeat") as messages:
            wait_until(lambda: any("took full backup" in message for message in messages), "the first backup")
            site.ok("backups", "verify", "--prove")
            site.sql("VACUUM ANALYZE")
            with running("log-gaps", "monitor") as alerts:
                await_heartbeats(site, 130)  # the count then includes the work that is done every five minutes
                messages.clear()
                requests.clear()
                began_at = datetime.now(UTC)
                await_heartbeats(site, 180)
                counts = Counter(map(describe, requests))
                minutes = (datetime.now(UTC) - began_at) / timedelta(minutes=1)
            requests.clear()
            wait_until(lambda: "PUT log" in map(describe, requests), "an upload")
            await_heartbeats(site, 35)
            report = drill_latest(site, Incident.COMPLETE_OUTAGE)

    print(f"{counts.total()} requests in {minutes:.1f} minutes: {counts}; RPO {report['measured'][0]['rpo']} s")
    assert counts.total() * 3 / minutes <= REQUESTS_MAX
    assert report["failed_by"] == []
    assert [text for text in messages + alerts if "ALARM" in text or "Archive" in text or "Lags" in text] == []


def test_a_real_write_ends_the_wait_of_every_archiver_and_a_stopped_one_is_noticed():
    with archived("mongo") as site, site.entered():
        install(site, POLICY.replace("backup_strategy:\n", MONGO_BACKUPS))
        site.sql("ALTER SYSTEM SET autovacuum = off")
        site.sql("SELECT pg_reload_conf()")
        settings, catalogue = api.open_configured_catalogue()
        idle_filter = IdleCheckFilter()

        def count_uploads(heartbeats):
            before = {span for store in (PG, MONGO) for span in catalogue.logs(store, "main")}
            await_heartbeats(site, heartbeats)
            return [len(set(catalogue.logs(store, "main")) - before) for store in (PG, MONGO)]

        def find_lagging():
            gaps = api.check_archives(settings, catalogue, datetime.now(UTC), timedelta(), idle_filter)
            return [gap.text for gap in gaps if gap.store is PG]

        def write_document():
            with site.mongo() as database:
                database.notes.insert_one({})

        with running("heartbeat", "mongodb-log"):
            with running("postgresql-log"):
                wait_until(lambda: len(catalogue.entries()) == 2, "the first backups")
                for write in (lambda: site.insert(1), write_document):
                    wait_until(lambda: count_uploads(4) == [0, 0], "both archivers are idle")
                    assert find_lagging() == []
                    write()
                    assert min(count_uploads(8)) > 1
            await_heartbeats(site, 47)
            [problem] = find_lagging()
            assert "bytes behind" in problem
