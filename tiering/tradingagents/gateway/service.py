"""Run the gateway, Tiering's proxy in front of the application's MongoDB, as a long-running service."""

from __future__ import annotations

import random
import threading
import time
from contextlib import ExitStack, closing
from typing import override

from tiering import errors
from tiering.context import load_policies
from tiering.process.service import Reporter, Service, parse_address
from tiering.settings import Settings, load_settings
from tiering.stores.opening import open_stores
from tiering.tradingagents.gateway.keeper import StubKeeper, open_keeper
from tiering.tradingagents.gateway.listener import GatewayListener, load_certificate
from tiering.tradingagents.gateway.recall import RecallBudget
from tiering.tradingagents.gateway.traffic import RunningCommands
from tiering.tradingagents.originals.store import Originals

LISTEN = "127.0.0.1:27018"
POLL_SECONDS = 0.2
REPORT_SECONDS = 5.0
RETRY_SECONDS = 0.5


class LazyOriginals(ExitStack):
    """A callable that opens the storage of saved MongoDB documents (`Originals`) on first use.

    It is thread-safe, and tries again if an earlier call failed.
    """

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        self._settings = settings
        self._lock = threading.Lock()
        self._originals: Originals | None = None

    def __call__(self) -> Originals:
        """Return the storage of saved MongoDB documents, opening it if necessary.

        Raises:
            PolicyError: The policy file is invalid.
            BadArgument: The policy file lacks the dataset `originals`.
        """
        with self._lock, ExitStack() as opened:
            if self._originals is None:
                policies = load_policies(self._settings.policies)
                self._originals = Originals(opened.enter_context(open_stores(self._settings, policies)))
                self.enter_context(opened.pop_all())
            return self._originals


class Gateway(Service):
    """The MongoDB proxy service. It serves clients, and moves documents out of and back into MongoDB on request.

    It waits while MongoDB is unreachable or has another gateway. The policy file and Tiering's databases are needed
    only to copy documents back.
    """

    def __init__(self, report: Reporter, listen: str = "", settings: Settings | None = None) -> None:
        self._report = report
        self._settings = settings or load_settings()
        self._listen = listen or self._settings.gateway_listen or LISTEN
        self._address = parse_address(self._listen)
        self._tls = load_certificate(file) if (file := self._settings.gateway_tls_file) else None
        self._traffic = RunningCommands()
        self._is_listening = False

    @override
    def run(self, stop: threading.Event) -> None:
        budget = RecallBudget(self._settings.gateway_recall_documents, self._settings.gateway_recall_seconds)
        with LazyOriginals(self._settings) as originals:
            try:
                originals()
            except errors.TieringError as exc:
                self._report(f"recalls fail until this is corrected: {exc}")

            problem = ""
            while not stop.is_set():
                try:
                    with (
                        open_keeper(self._settings.platform_url, originals, self._traffic) as keeper,
                        closing(GatewayListener(self._address, self._tls, keeper, budget, self._report)),
                    ):
                        problem = ""
                        self._report(f"listening on {self._listen} for {keeper.address[0]}:{keeper.address[1]}")
                        self._is_listening = True
                        self._run_keeper(keeper, stop)
                except errors.TransientError as exc:
                    self._is_listening = False
                    if exc.cause != problem:
                        self._report(f"waiting for {exc.subject}: {exc.cause}")
                    problem = exc.cause

                    # Two gateways that start together see each other and both back off. The jitter lets one win.
                    stop.wait(RETRY_SECONDS * random.uniform(0.5, 1.5))

    def _run_keeper(self, keeper: StubKeeper, stop: threading.Event) -> None:
        report_at = 0.0
        is_warm = False
        while not stop.is_set():
            keeper.check()
            if time.monotonic() >= report_at:
                report_at = time.monotonic() + REPORT_SECONDS
                keeper.refresh()
                keeper.state.put_record(
                    counts={**self._traffic.counts, "recent_failures": self._traffic.recent_failures()},
                    refused=list(keeper.guard.mismatches.items()),
                    connections=len(self._traffic.connections),
                    direct_clients=self._traffic.direct_clients(keeper.server),
                    bypassing=self._traffic.bypassing_clients(keeper.server),
                )
            if not is_warm and keeper.catalog().summaries:
                is_warm = True
                threading.Thread(target=keeper.warm_up, name="warm-up", daemon=True).start()
            if not keeper.serve_requests():
                stop.wait(POLL_SECONDS)

    @override
    def is_ready(self) -> bool:
        return self._is_listening

    @override
    def status(self) -> str:
        return ", ".join(f"{name.replace('_', ' ')}: {count:,}" for name, count in self._traffic.counts.items())

    @override
    def result(self) -> dict[str, object]:
        return dict(self._traffic.counts)
