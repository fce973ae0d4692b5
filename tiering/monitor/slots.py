"""Report the PostgreSQL cluster members on which the WAL archiver cannot maintain its replication slot."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime, timedelta

from pydantic import SecretStr

from tiering.backup import SLOT, WalServer, api, describe_left_slot, sources_of
from tiering.errors import TieringError
from tiering.model.backup import StoreName
from tiering.model.watched import Sample, Series
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import has_patroni, read_promotion_time
from tiering.stores.postgres.urls import member_urls

FORMER_PRIMARY = "the former primary"
_REPORT_FOR = timedelta(hours=1)


def collect_unreachable_slots(settings: Settings) -> Sample:
    """Count the hosts whose replication slot cannot be reached, for each cluster whose WAL is archived."""
    values = {}
    details = {}
    if StoreName.POSTGRESQL in api.read_strategy(settings).streamed:
        for source, url in sources_of(settings, StoreName.POSTGRESQL).items():
            series = Series("unreachable_slots", f"postgresql/{source}")
            members = list_unreachable_members(url, datetime.now(UTC))
            values[series] = float(len(members))
            if members:
                details[series] = f"Check it: {describe_left_slot(SLOT, ' or '.join(members))}."
    return Sample(values, details=details)


def list_unreachable_members(url: SecretStr, now: datetime) -> list[str]:
    """List the PostgreSQL hosts on which the WAL archiver's replication slot cannot be queried.

    If the URL lists several hosts, each host is tried. If the URL has a single host, the former primary cannot be
    reached after a failover. The former primary is then listed for an hour after the promotion, unless Patroni manages
    the cluster.
    """
    urls = member_urls(url)
    if len(urls) == 1:
        with closing(Postgres(url, "PostgreSQL")) as database:
            promoted_at = read_promotion_time(database)
            # Patroni drops or advances the slots of its members.
            is_left = promoted_at is not None and now < promoted_at + _REPORT_FOR and not has_patroni(database)
        return [FORMER_PRIMARY] if is_left else []

    addresses = []
    for address, member_url in urls.items():
        try:
            WalServer(member_url).slot(SLOT)
        except TieringError:
            addresses.append(address)
    return addresses
