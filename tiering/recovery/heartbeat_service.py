"""The service that keeps the heartbeat ledger beside the primary."""

from __future__ import annotations

import itertools
import math
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

from tiering import errors
from tiering.policy.parser import parse_policies
from tiering.recovery import heartbeat
from tiering.recovery.api import describe_primary
from tiering.recovery.notify import Notice, tell
from tiering.service import Service, Tell
from tiering.settings import load_settings, read_policies
from tiering.stores.opening import open_stores
from tiering.stores.postgres.connection import Postgres

ROUND_SECONDS, ROUNDS_PER_DESCRIPTION = 20.0, 15


class Claim:
    """The right to be the only heartbeat: kept by a PostgreSQL, and taken again after that restarted."""

    def __init__(self, database: Postgres) -> None:
        self._database, self._held = database, ExitStack()
        self._is_held: Callable[[], bool] = lambda: False

    def __enter__(self) -> Claim:
        self.renew()
        return self

    def __exit__(self, *_: object) -> None:
        self._held.close()

    def renew(self) -> None:
        """Take it unless it is held. While the server is away nobody can, and the other stores still get their beats.

        Raises:
            LeaseHeld: another heartbeat runs.
        """
        if self._is_held():
            return
        self._held.close()
        hint = "`make up` runs one: `make status` shows its process. End it first if this one is to begin a new chain."
        with suppress(errors.StoreUnavailable):
            self._is_held = self._held.enter_context(self._database.exclusive("heartbeat", "the stores", hint))


class Heartbeat(Service):
    """Writes a row a second into every store, and keeps in the vault what the servers look like."""

    def __init__(self, tell: Tell, new_chain: bool = False, seconds: float = math.inf) -> None:
        self._tell, self._new_chain, self._seconds = tell, new_chain, seconds
        self._settings = load_settings()
        self._lanes: tuple[heartbeat.Lane, ...] = ()

    def run(self, stop: threading.Event) -> None:
        """Beat until told to end, or the time is over."""
        text = read_policies(self._settings.policies)
        policies = parse_policies(text, str(self._settings.policies))
        with open_stores(self._settings, policies) as stores, ExitStack() as until_end:
            claim = until_end.enter_context(Claim(stores.hot))
            ledgers = heartbeat.ledgers_of(stores)
            heart = until_end.enter_context(heartbeat.HeartbeatWriter(ledgers, self._alarm, new_chain=self._new_chain))
            self._lanes = tuple(heart.lanes)
            self._tell(f"beating into {', '.join(lane.ledger.name for lane in heart.lanes)}")
            left = self._seconds
            for round_number in itertools.count():
                if left <= 0:
                    break
                claim.renew()
                if round_number % ROUNDS_PER_DESCRIPTION == 0:
                    self._describe_primary()
                if stop.wait(min(ROUND_SECONDS, left)):
                    break
                left -= ROUND_SECONDS

    def status(self) -> str:
        """Say what was written last."""
        return ", ".join(f"{name} {seq}" for name, seq, _ in self.rows())

    def result(self) -> dict[str, object]:
        """Say how far each store is."""
        return {"stores": [dict(zip(("store", "seq", "problem"), row, strict=True)) for row in self.rows()]}

    def rows(self) -> list[tuple[str, int, str]]:
        """List each store with its last beat and its problem."""
        return [
            (lane.ledger.name, lane.acknowledged.seq if lane.acknowledged else 0, lane.problem) for lane in self._lanes
        ]

    def _alarm(self, store: str, problem: str) -> None:
        tell(self._settings.notify_urls, Notice(f"{store} takes no heartbeat", problem, is_good=False))

    def _describe_primary(self) -> None:
        """Keep in the vault, if there is one, what the primary looks like; a server that is away is tried again."""
        try:
            describe_primary()
        except errors.SettingsError as exc:
            self._tell(f"what the servers look like is not kept: {exc.cause}")
        except errors.TransientError as exc:
            self._tell(f"what the servers look like is kept later: {exc.cause}")
