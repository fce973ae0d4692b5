"""Read the status of the MongoDB gateway, for `tiering gateway status` and for monitoring."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace

from tiering import errors
from tiering.model.watched import Sample, Series
from tiering.settings import Settings
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import Postgres
from tiering.tradingagents.gateway.plan.clients import bypassing_hosts, direct_hosts
from tiering.tradingagents.gateway.stores.server import UpstreamServer
from tiering.tradingagents.gateway.stores.state import NEVER, GatewayState
from tiering.tradingagents.originals.stores.ledger import has_trimmed
from tiering.tradingagents.stubs.compare import find_mismatches
from tiering.tradingagents.stubs.stores.record import StubRecord
from tiering.tradingagents.stubs.stores.server import ServerStubs

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CollectionCounts:
    """How many of a collection's documents are in MongoDB, are archived (`trimmed`), and were restored (`recalled`).

    `in_mongodb` includes the restored documents.
    """

    collection: str
    in_mongodb: int
    trimmed: int
    recalled: int
    scheduled: bool


@dataclass(frozen=True, slots=True)
class GatewayStatus:
    """What `tiering gateway status` shows. The gateway's own figures are a few seconds old."""

    running: bool
    connections: int
    direct_clients: list[str]
    counts: Mapping[str, int]
    collections: list[CollectionCounts]
    refused: Mapping[str, str] = field(default_factory=dict)
    """The collections that the gateway refuses to serve because its records do not match them, with the reasons."""
    bypassing: list[str] = field(default_factory=list)
    """The hosts from which the application connects directly to MongoDB. It is empty until archiving has started."""

    @property
    def unreachable(self) -> int:
        """The number of archived documents that the application cannot read because no gateway is running."""
        return 0 if self.running else sum(item.trimmed for item in self.collections)


def read_status(server: UpstreamServer) -> GatewayStatus:
    """Read the gateway's status and each collection's document counts from MongoDB, without changing anything."""
    state = GatewayState(server)
    record = state.record()
    collections = []
    scheduled = record.get("scheduled", ())
    for name in sorted({*scheduled, *state.namespaces()}):
        trimmed = state.count_documents({"ns": name, "used_at": {"$eq": NEVER}})
        recalled = state.count_documents({"ns": name, "used_at": {"$gt": NEVER}})
        collections.append(CollectionCounts(name, server.count(name), trimmed, recalled, name in scheduled))
    is_running = bool(record and server.gateways())
    live = record if is_running else {}
    if collections and not is_running:
        operations = server.operations()
        live = {"direct_clients": direct_hosts(operations, ()), "bypassing": bypassing_hosts(operations, ())}
    return GatewayStatus(
        is_running,
        live.get("connections", 0),
        live.get("direct_clients", []),
        live.get("counts", {}),
        collections,
        dict(live.get("refused", ())),
        live.get("bypassing", []) if collections else [],
    )


def compare_status(server: UpstreamServer, ledger: Postgres) -> GatewayStatus:
    """Read the gateway's status, and check afresh that each collection matches its records of archived documents.

    `read_status` instead reports the mismatches that the gateway last recorded.
    """
    try:
        identities = StubRecord(ledger).identities()
    except errors.TieringError as exc:
        log.warning("the stubs were not compared with the ledger: %s", exc.cause)
        identities = {}
    return replace(read_status(server), refused=find_mismatches(ServerStubs(server), identities))


def read_gateway_status(settings: Settings) -> GatewayStatus:
    """Connect to the configured servers and return the gateway status, as `compare_status` does."""
    with (
        closing(UpstreamServer(settings.platform_url, "tiering status")) as server,
        closing(Postgres(settings.warm_pg_url, "warm PostgreSQL")) as ledger,
    ):
        return compare_status(server, ledger)


def may_have_trimmed_documents(settings: Settings, stores: Stores) -> bool:
    """Return whether any documents have been moved out of MongoDB by the gateway, or are scheduled to be.

    If TIERING_PLATFORM_URL is not set, only Tiering's metadata database is consulted.
    """
    if (url := settings.platform_url) is None:
        return has_trimmed(stores)
    with closing(UpstreamServer(url, "tiering")) as server:
        status = compare_status(server, stores.warm)
    return bool(status.refused) or any(collection.trimmed or collection.scheduled for collection in status.collections)


@contextmanager
def open_collector(settings: Settings, stores: Stores) -> Iterator[Callable[[], Sample]]:
    """Yield a function that returns the gateway's current metrics, and close its MongoDB connections on exit."""
    with closing(UpstreamServer(settings.platform_url, "tiering monitor")) as server:

        def collect() -> Sample:
            # Leave a server alone that is only adopted: its login may be read-only, or the server retired.
            return collect_gateway(server) if settings.gateway_listen or has_trimmed(stores) else Sample()

        yield collect


def collect_gateway(server: UpstreamServer) -> Sample:
    """Return the gateway's metrics for monitoring. The result is empty if the gateway is not in use."""
    status = read_status(server)
    if not (status.running or status.collections):
        return Sample({})
    values = {Series("gateway_trimmed_documents", item.collection): float(item.trimmed) for item in status.collections}
    for item in status.collections:
        values[Series("gateway_recalled_share", item.collection)] = item.recalled / max(1, item.recalled + item.trimmed)
    values[Series("gateway_unreachable_documents")] = status.unreachable
    values[Series("gateway_connections")] = status.connections
    values[Series("gateway_direct_clients")] = len(status.direct_clients)
    values[Series("gateway_bypassing_hosts")] = len(status.bypassing)
    values[Series("gateway_failed_recalls")] = status.counts.get("recent_failures", 0) + len(status.refused)
    counters = status.counts.keys() & {"commands", "recalled_documents"}
    return Sample(values, {Series(f"gateway_{name}"): status.counts[name] for name in counters})
