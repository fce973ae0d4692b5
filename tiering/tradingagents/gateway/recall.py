"""Copy back into MongoDB (recall) the archived documents that a client's command needs.

This module selects the groups of documents, and enforces the limits on their number and on time. `StubKeeper` reinserts
the documents.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from tiering import errors
from tiering.model.text import plural
from tiering.tradingagents.gateway.keeper import StubKeeper, batch_stubs
from tiering.tradingagents.gateway.plan.filters import Reach, stub_query
from tiering.tradingagents.gateway.plan.shapes import shape_of
from tiering.tradingagents.gateway.plan.stubs import Document
from tiering.tradingagents.gateway.stores.state import NEVER, RECALLED, Stub

USE_RESOLUTION = timedelta(minutes=10)
"""How often, at most, the gateway updates the last-used time of documents that it copied back into MongoDB."""
SCAN_SHARE = 0.5
"""A command that needs more than this fraction of a collection's archived documents counts as a scan.

A scan does not mark the documents as recently used.
"""
UNUSED = NEVER + timedelta(days=1)
"""The last-used time given to documents that were copied back into MongoDB only for a scan.

It is so far in the past that the next archiving run removes the documents again.
"""
_TIMEOUT_SHARE = 0.8
"""The fraction of a command's `maxTimeMS` that may be spent copying archived documents back into MongoDB."""


@dataclass(frozen=True, slots=True)
class RecallBudget:
    """The most documents and seconds that one command may use to copy archived documents back into MongoDB.

    A value of 0 means no limit. All clients share the lock `turn`, so storage that hangs blocks only one worker thread.
    """

    documents: int
    seconds: float
    turn: threading.Lock = field(default_factory=threading.Lock)


class CommandRecall:
    """Copies the archived documents that one client command needs back into MongoDB, within a `RecallBudget`.

    Its methods raise Throttled if the command needs too many documents, and TimedOut when the time limit is reached.
    """

    def __init__(self, keeper: StubKeeper, budget: RecallBudget, command: Document) -> None:
        self._keeper = keeper
        self._budget = budget
        self._command = command
        self._began = time.monotonic()
        self.counts: dict[str, int] = {}

    def recall(self, namespace: str, reach: Reach) -> None:
        """Copy all archived documents that may match the filter `reach` back into MongoDB.

        Matching documents that are already back are marked as recently used.
        """
        while self.recall_nearest(namespace, reach):
            pass

    def recall_nearest(self, namespace: str, reach: Reach, limit: int = 0, direction: int = 0) -> bool:
        """Copy up to `limit` groups of archived documents that match `reach` back into MongoDB.

        Return whether there were any. A `limit` of 0 means no limit. A `direction` of 1 takes the oldest groups first,
        and -1 the newest.
        """
        state = self._keeper.state
        query = stub_query(namespace, reach)
        now = datetime.now(UTC)

        # Trimmed stubs have `used_at` NEVER, so one query shows that there is nothing to recall and no use to record.
        stale = query | {"used_at": {"$lt": now - USE_RESOLUTION}}
        if not state.has_stub(stale):
            return False

        stubs = list(state.find(query | {"used_at": NEVER}, "size", "count", limit=limit, direction=direction))
        is_scan = state.count_documents(query) > SCAN_SHARE * state.count_documents({"ns": namespace})
        if not is_scan:
            state.update_stubs(stale | {"state": RECALLED}, used_at=now)
        self.put_back(namespace, stubs, UNUSED if is_scan else now)
        return bool(stubs)

    def put_back(self, namespace: str, stubs: Sequence[Stub], used_at: datetime) -> None:
        """Copy the given groups of archived documents (stubs) back into MongoDB.

        Raises:
            Throttled: The command would exceed its limit on documents. None of these groups was copied.
        """
        needed = sum(self.counts.values()) + sum(stub["count"] for stub in stubs)
        if 0 < self._budget.documents < needed:
            cause = (
                f"the command needs {plural(needed, 'moved document')}, but the limit for one command is "
                f"{self._budget.documents:,}"
            )
            hint = (
                "Narrow the command's filter, or raise TIERING_GATEWAY_RECALL_DOCUMENTS. To bring all documents "
                "back, run `tiering gateway recall`."
            )
            raise errors.Throttled("recall into", namespace, cause, hint)
        for part in batch_stubs(stubs):
            self._put_back_in_time(namespace, part, used_at)
            self.counts[namespace] = self.counts.get(namespace, 0) + sum(stub["count"] for stub in part)

    @contextmanager
    def excluding_others(self, namespace: str) -> Iterator[None]:
        """Prevent other clients from copying archived documents back into MongoDB during the `with` block."""
        self._take_turn(namespace)
        try:
            yield
        finally:
            self._budget.turn.release()

    def describe(self) -> str:
        """Return a log line with the number of restored documents, the time taken and the command."""
        counts = ", ".join(f"{plural(count, 'document')} into {name}" for name, count in self.counts.items())
        return f"recalled {counts} in {time.monotonic() - self._began:.1f} s for {shape_of(self._command)}"

    def _put_back_in_time(self, namespace: str, part: Sequence[Stub], used_at: datetime) -> None:
        """Copy a batch of archived documents back into MongoDB in a separate thread, and wait up to the time limit.

        The thread completes the batch even after a timeout.
        """
        outcome = Future[None]()

        def put_back() -> None:
            try:
                self._keeper.put_back(namespace, part, datetime.now(UTC), used_at=used_at)
                outcome.set_result(None)
            except Exception as exc:
                outcome.set_exception(exc)
                if not isinstance(exc, errors.TieringError):
                    raise  # a bug is printed even if nobody waits any longer
            finally:
                self._budget.turn.release()

        # The thread releases the turn, because it may outlive this call.
        self._take_turn(namespace)
        threading.Thread(target=put_back, name="recall", daemon=True).start()
        try:
            outcome.result(self._seconds_left())
        except TimeoutError:
            raise self._timeout_error(namespace) from None

    def _take_turn(self, namespace: str) -> None:
        seconds = self._seconds_left()
        if seconds == 0 or not self._budget.turn.acquire(timeout=seconds or -1):
            raise self._timeout_error(namespace)

    def _seconds_left(self) -> float | None:
        limits = [self._budget.seconds] if self._budget.seconds else []
        timeout_ms = self._command.get("maxTimeMS")
        if isinstance(timeout_ms, int | float) and 0 < timeout_ms < 2**31:
            limits.append(_TIMEOUT_SHARE * timeout_ms / 1000)
        return max(0.0, self._began + min(limits) - time.monotonic()) if limits else None

    def _timeout_error(self, namespace: str) -> errors.TimedOut:
        cause = f"copying has not finished after {time.monotonic() - self._began:.1f} s"
        hint = (
            "Repeat the command to continue copying. To wait longer, raise the command's maxTimeMS and "
            "TIERING_GATEWAY_RECALL_SECONDS."
        )
        return errors.TimedOut("recall into", namespace, cause, hint)
