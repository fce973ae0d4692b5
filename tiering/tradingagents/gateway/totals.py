"""Answer a MongoDB count or group command by adding statistics about archived documents to MongoDB's result."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tiering.tradingagents.gateway.keeper import StubKeeper
from tiering.tradingagents.gateway.plan import wire
from tiering.tradingagents.gateway.plan.filters import Reach, stub_query
from tiering.tradingagents.gateway.plan.stubs import Document
from tiering.tradingagents.gateway.plan.totals import Total
from tiering.tradingagents.gateway.recall import UNUSED, CommandRecall
from tiering.tradingagents.gateway.stores import codec
from tiering.tradingagents.gateway.stores.state import NEVER, TRIMMED, Stub, id_filter

_FIELDS = ("state", "count", "size", "first", "last", "census", "summary.ids")
_SUBTOTALS_BYTES_MAX = 8 << 20


class TotalFromStubs:
    """Answers one count or group command, using stored statistics for the documents that are archived.

    `exchange` sends a request over the client's connection, and `discard` closes the cursor of an unused reply.
    """

    def __init__(
        self, keeper: StubKeeper, total: Total, exchange: Callable[[bytes], bytes], discard: Callable[[Document], None]
    ) -> None:
        self._keeper = keeper
        self._total = total
        self._exchange = exchange
        self._discard = discard

    def answer(self, message: wire.WireMessage, reach: Reach, recall: CommandRecall) -> bytes | None:
        """Return the command's reply, after restoring only the archived documents that statistics cannot account for.

        Return None if all matching archived documents must be restored instead.
        """
        namespace = self._total.namespace
        counted, uncounted = self._read_stubs(reach)
        if uncounted and not counted:
            return None
        recall.put_back(namespace, uncounted, UNUSED)
        if reply := self._run(message, counted):
            return reply

        # Another client's recall may have invalidated the first attempt.
        with recall.excluding_others(namespace):
            counted, uncounted = self._read_stubs(reach)
            return None if uncounted else self._run(message, counted)

    def _read_stubs(self, reach: Reach) -> tuple[list[Stub], list[Stub]]:
        """Split the archived groups that match `reach` into those countable from their statistics, and the others."""
        namespace = self._total.namespace
        stubs = []
        for stub in self._keeper.state.find(stub_query(namespace, reach) | {"used_at": NEVER}, *_FIELDS):
            stub["subtotals"] = self._total.subtotals(stub) if stub["state"] == TRIMMED else None
            stub.pop("census", None)
            stubs.append(stub)
        if not stubs:
            return [], []
        self._keeper.guard.require_intact(namespace)
        # A restored dump can have both a stub and its documents.
        present_ids = self._keeper.server.existing_ids(namespace, [key for stub in stubs for key in _outer_ids(stub)])
        counted = list[Stub]()
        uncounted = list[Stub]()
        for stub in stubs:
            is_counted = stub["subtotals"] is not None and present_ids.isdisjoint(_outer_ids(stub))
            if is_counted:
                counted.append(stub)
            else:
                uncounted.append(stub)
        return counted, uncounted

    def _run(self, message: wire.WireMessage, stubs: list[Stub]) -> bytes | None:
        """Run the command on MongoDB, and return its reply with the archived documents' subtotals added.

        Return None if the subtotals cannot be added, or if some of those documents were restored in the meantime.
        """
        total = self._total
        subtotals = total.merge([subtotal for stub in stubs for subtotal in stub["subtotals"]])
        if not subtotals:
            return self._exchange(wire.build(message))
        is_reencodable = codec.encode(codec.decode(message.body)) == message.body
        if not is_reencodable or len(codec.encode({"rows": subtotals})) > _SUBTOTALS_BYTES_MAX:
            return None

        changed: dict[str, Any] = {"pipeline": total.pipeline_with(subtotals)} if total.name == "aggregate" else {}
        reply = self._exchange(codec.edit_message(message, **changed))
        answer = codec.decode(wire.parse(reply).body)
        if not answer["ok"]:
            return reply

        # A recall removes the census before it inserts. If every stub still has its census, the server has counted none
        # of their documents.
        still_absent = self._keeper.state.count_documents(id_filter(stubs) | {"census": {"$exists": True}})
        result = total.result_with(answer, subtotals)
        if result is None or still_absent != sum(stub["count"] for stub in stubs):
            self._discard(answer)
            return None
        return codec.edit_message(wire.parse(reply), **result)


def _outer_ids(stub: Stub) -> list[Any]:
    return [key for ends in stub["summary"]["ids"].values() for key in ends]
