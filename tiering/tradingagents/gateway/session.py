"""Relay one gateway client's commands to MongoDB, over a server connection dedicated to that client."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from tiering import errors
from tiering.process.service import Reporter
from tiering.tradingagents.gateway.keeper import StubKeeper
from tiering.tradingagents.gateway.plan import wire
from tiering.tradingagents.gateway.plan.commands import CHANGES_CATALOG, HELLO, LOGIN, READS_NO_DOCUMENTS, reach_of
from tiering.tradingagents.gateway.plan.filters import Reach, intersect_reaches
from tiering.tradingagents.gateway.plan.pages import Page, parse_page
from tiering.tradingagents.gateway.plan.shapes import shape_of
from tiering.tradingagents.gateway.plan.stubs import Document
from tiering.tradingagents.gateway.plan.totals import parse_total
from tiering.tradingagents.gateway.recall import CommandRecall, RecallBudget
from tiering.tradingagents.gateway.stores import codec
from tiering.tradingagents.gateway.totals import TotalFromStubs
from tiering.tradingagents.stubs.plan.comparison import MARKERS

KNOWS_STUBS = ("tiering adopt", "tiering backup", "tiering trim")
"""The application names of Tiering's own clients, for which the gateway never restores archived documents.

These clients read the records of archived documents themselves.
"""
DUMP_TOOLS = ("mongodump", "mongoexport")
"""Dump tools, which may restore any number of archived documents because they need all and have no timeout."""

_TOPOLOGY = ("hosts", "passives", "arbiters", "primary", "me", "setName", "setVersion", "electionId", "secondary")
"""The fields that the gateway removes from MongoDB's `hello` reply, so that drivers do not bypass the gateway.

Without these fields, a driver sees a standalone server and does not discover its real address.
"""
_STABLE_API = ("apiVersion", "apiStrict", "apiDeprecationErrors")
_UNAUTHORIZED = 13
_FAILED = {"code": 96, "codeName": "OperationFailed"}
_RETRY_TRANSACTION = {"code": 112, "codeName": "WriteConflict", "errorLabels": ["TransientTransactionError"]}
_STUBS_PER_TRY = (16, 32, 64, 128, 256, 256)
"""How many groups of archived documents to restore on each successive attempt at a read with a limit.

Several groups cost little more than one, and documents that are restored together are inserted in `_id` order.
"""
_TRANSACTIONS_MAX = 10_000
_RECEIVE_BYTES = 100_000


class MessageSocket:
    """A socket that sends and receives whole MongoDB messages. Every method raises OSError if the connection breaks."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self.socket = connection
        self.send = connection.sendall
        self._buffer = bytearray()

    def receive(self) -> bytes:
        """Read one whole message, or raise Malformed.

        Memory is allocated as bytes arrive, regardless of the length that the header claims.
        """
        if not self._buffer:
            data = self.socket.recv(_RECEIVE_BYTES)
            if len(data) > wire.HEADER_BYTES and wire.length_of(data) == len(data):  # most messages arrive in one piece
                return data
            self._buffer += data
        self._fill(wire.HEADER_BYTES)
        length = wire.length_of(bytes(self._buffer[: wire.HEADER_BYTES]))
        self._fill(length)
        message = bytes(memoryview(self._buffer)[:length])
        del self._buffer[:length]
        return message

    def _fill(self, length: int) -> None:
        while len(self._buffer) < length:
            if not (data := self.socket.recv(_RECEIVE_BYTES)):
                raise ConnectionResetError("the connection was closed")
            self._buffer += data


class OpenTransactions:
    """Detects MongoDB transactions whose snapshot lacks documents that the gateway reinserted after they began.

    It remembers the counters in `StubKeeper.recalls` at the start of each transaction.
    """

    def __init__(self) -> None:
        self._began: dict[str, Mapping[str, int]] = {}
        self._lock = threading.Lock()

    def admit(self, command: Document, reach: Mapping[str, Reach], recalls: Mapping[str, int]) -> None:
        """Raise CommitConflict if a command in a transaction could miss documents reinserted since it began."""
        key = repr(command.get("lsid"))[:200]
        with self._lock:
            if command.get("startTransaction"):
                # Reinsert the key, so that the dictionary's first entry is always the oldest transaction.
                self._began.pop(key, None)
                self._began[key] = recalls
                if len(self._began) > _TRANSACTIONS_MAX:
                    del self._began[next(iter(self._began))]
            snapshot = self._began.get(key)
        for namespace in reach:
            if snapshot is None or snapshot.get(namespace) != recalls.get(namespace):
                cause = (
                    "the gateway copied moved documents back after the transaction began, so the transaction would "
                    "not see them"
                )
                raise errors.CommitConflict("read", namespace, cause, "Run the transaction again.")


class ClientSession:
    """Relays one client's commands to MongoDB, first copying back any archived documents that a command needs."""

    def __init__(
        self,
        client: MessageSocket,
        server: MessageSocket,
        keeper: StubKeeper,
        transactions: OpenTransactions,
        budget: RecallBudget,
        report: Reporter,
    ) -> None:
        self._client = client
        self._server = server
        self._keeper = keeper
        self._transactions = transactions
        self._report = report
        self._traffic = keeper.traffic
        self._budget = budget
        self._may_use: set[str] = set()
        self._knows_stubs = self._is_restoring = False

    def run(self) -> None:
        """Relay the client's commands until a connection closes (OSError) or a message is unreadable (Malformed)."""
        try:
            request = self._client.receive()
            self._client.socket.settimeout(None)  # only the first message has a deadline
            while True:
                self._serve(request)
                request = self._client.receive()
        finally:
            self._traffic.end(self)
            self._traffic.connections.pop(self, None)

    def _serve(self, request: bytes) -> None:
        message = wire.parse(request)
        command = codec.command_of(message)
        name = next(iter(command), "")
        if name in HELLO and message.opcode != wire.OP_REPLY and not wire.has_more_to_come(request):
            self._relay_hello(message, command)
            return
        if message.opcode == wire.OP_QUERY and name in LOGIN:  # as the Node.js driver 3 sends it
            self._client.send(self._exchange(request))
            return
        if message.opcode != wire.OP_MSG:
            raise wire.Malformed("legacy opcodes are supported only for the handshake and the login; update the driver")

        # Hide the markers' collection, so that the application's own exports do not include it.
        if name == "listCollections" and not (self._knows_stubs or self._is_restoring):
            unmarked = {"$and": [command.get("filter") or {}, {"name": {"$ne": MARKERS}}]}
            request = codec.edit_message(message, filter=unmarked)

        # An empty name stands for an ambiguous command, which could be any command.
        if name in ("logout", ""):
            self._may_use.clear()

        # Register the command before querying the stubs, so that a concurrent trim sees it; see `RunningCommands`.
        self._traffic.begin(self, command)
        recall = CommandRecall(self._keeper, self._budget, command)
        try:
            reply = self._recall_for_command(name, message, command, recall)
        except errors.TieringError as exc:
            reply = self._refuse(message, command, exc)
        if recall.counts:
            self._report(recall.describe())

        if message.flags & wire.MORE_TO_COME:
            self._server.send(request)
            # An unacknowledged write has no reply. The reply to a ping behind it shows that the write has finished.
            self._run_as_client(command, ping=1)
        else:
            reply = reply or self._exchange(request)
        if name in CHANGES_CATALOG or not name:
            self._keeper.forget_catalog()
        while reply and wire.has_more_to_come(reply):
            self._client.send(reply)
            reply = self._server.receive()
        self._traffic.end(self)
        if reply:
            self._client.send(reply)

    def _relay_hello(self, message: wire.WireMessage, command: Document) -> None:
        """Relay the `hello` handshake, without the fields that enable compression or reveal other server addresses."""
        match command:
            case {"client": {"application": {"name": name}}}:
                self._knows_stubs = name in KNOWS_STUBS
                self._is_restoring = name == "mongorestore"
                if name in DUMP_TOOLS:
                    self._budget = replace(self._budget, documents=0, seconds=0)
        self._server.send(codec.edit_message(message, without=["compression"]))
        while True:
            reply = self._server.receive()
            answer = wire.parse(reply)
            if number := codec.decode(answer.body).get("connectionId"):
                self._traffic.connections[self] = number
            self._client.send(codec.edit_message(answer, without=_TOPOLOGY))
            if not wire.has_more_to_come(reply):
                return

    def _recall_for_command(
        self, name: str, message: wire.WireMessage, command: Document, recall: CommandRecall
    ) -> bytes | None:
        """Copy the archived documents that a command needs back into MongoDB.

        If doing so already produced the command's reply, return it. Otherwise return None, and the caller forwards the
        command.
        """
        if self._knows_stubs or (name in READS_NO_DOCUMENTS and "startTransaction" not in command):
            return None
        if self._keeper.guard.mismatches and not self._is_restoring:
            self._keeper.guard.admit(command, self._keeper.catalog(), lambda ns: self._is_allowed(ns, command))

        catalog = self._keeper.catalog()
        is_repeatable = not (message.flags & wire.MORE_TO_COME or message.sequences)
        page = parse_page(command, catalog) if is_repeatable else None
        if page and not page.batch_options and self._is_allowed(page.namespace, command):
            return self._try_page(wire.build(message), command, page, lambda: reach_of(command, catalog), recall)
        reach = {ns: part for ns, part in reach_of(command, catalog).items() if self._is_allowed(ns, command)}
        if page and reach:
            request = codec.edit_message(message, **page.batch_options)
            return self._try_page(request, command, page, lambda: reach, recall)

        total = parse_total(command, catalog) if reach and is_repeatable else None
        if total and total.namespace in reach:
            counting = TotalFromStubs(
                self._keeper, total, self._exchange, lambda answer: self._discard(command, answer)
            )
            if reply := counting.answer(message, reach[total.namespace], recall):
                return reply

        if reach and isinstance(concern := command.get("readConcern"), dict) and "atClusterTime" in concern:
            cause = "a read at a past cluster time cannot see the documents that the gateway copies back into MongoDB"
            raise errors.Unsupported(
                "read",
                min(reach),
                cause,
                "Use a transaction, or read only documents that are newer than the age in `hot_windows`.",
            )
        for namespace, part in reach.items():
            recall.recall(namespace, part)
        if "autocommit" in command:
            self._transactions.admit(command, reach, self._keeper.recalls)
        return None

    def _try_page(
        self,
        request: bytes,
        command: Document,
        page: Page,
        analyse: Callable[[], Mapping[str, Reach]],
        recall: CommandRecall,
    ) -> bytes | None:
        """Repeat a read with a limit, restoring more archived documents until no others could change its result.

        Return the reply, or None if the caller must still forward the command.
        """
        keeper = self._keeper
        reach = None
        for limit in _STUBS_PER_TRY:
            recall_count = keeper.recalls.get(page.namespace)
            self._server.send(request)

            # The analysis runs between send and receive, so that it overlaps with the server's work.
            if reach is None:
                reach = analyse().get(page.namespace, [])
            reply = self._server.receive()
            if not reach:
                return reply

            answer = codec.decode_exactly(body := wire.parse(reply).body)

            # An ambiguous or incomplete result cannot be compared with the stubs, so the whole reach is recalled.
            if answer is None or (answer["ok"] and answer["cursor"]["id"]):
                self._discard(command, codec.decode(body))
                break
            if not answer["ok"]:
                return reply

            contenders = page.contenders(answer["cursor"]["firstBatch"])
            needed = reach if contenders is None else intersect_reaches(reach, contenders)
            if not needed:
                return reply
            if not recall.recall_nearest(page.namespace, needed, limit, page.direction):
                if contenders is None:
                    return None  # nothing is trimmed, but the single batch may have been cut short

                # If another client has recalled documents since the read began, the reply may lack them.
                if keeper.recalls.get(page.namespace) == recall_count:
                    return reply
        if reach:
            recall.recall(page.namespace, reach)
        return None

    def _discard(self, command: Document, answer: Document) -> None:
        """Close the cursor of an answer that the client will not get."""
        if (cursor := answer.get("cursor")) and cursor["id"]:
            database, _, collection = cursor["ns"].partition(".")
            self._run_as_client(command, database, killCursors=collection, cursors=[cursor["id"]])

    def _is_allowed(self, namespace: str, command: Document) -> bool:
        """Return whether this client has any privilege in the collection's database.

        No archived documents are restored for a client without one, because MongoDB will reject its command anyway.
        """
        database = namespace.partition(".")[0]
        if database not in self._may_use:
            answer = self._run_as_client(
                command, database, listCollections=1, filter={"name": "-"}, nameOnly=True, authorizedCollections=True
            )
            if answer["ok"]:
                self._may_use.add(database)
            elif answer.get("code") != _UNAUTHORIZED:
                raise errors.StoreUnavailable(
                    "check the client's access to",
                    database,
                    answer.get("errmsg", ""),
                    "Check that MongoDB is available, and try again.",
                )
        return database in self._may_use

    def _refuse(self, message: wire.WireMessage, command: Document, error: errors.TieringError) -> bytes:
        """Build the error reply for a command that the gateway rejects, and abort any transaction, as MongoDB would."""
        is_retried = "autocommit" in command and isinstance(error, errors.CommitConflict)
        if "autocommit" in command:
            self._run_as_client(
                command,
                "admin",
                abortTransaction=1,
                **{key: command.get(key) for key in ("lsid", "txnNumber", "autocommit")},
            )
        if not is_retried:
            self._traffic.note_failure()
            self._report(f"refused {shape_of(command)}: {error}")
        if message.flags & wire.MORE_TO_COME:
            raise ConnectionAbortedError("an unacknowledged write has no other way to fail")
        body = {"ok": 0.0, "errmsg": f"tiering gateway: {error}", **(_RETRY_TRANSACTION if is_retried else _FAILED)}
        return wire.op_msg(codec.encode(body), message.request_id)

    def _run_as_client(self, template: Document, database: str = "admin", **command: Any) -> Document:
        """Run a command of the gateway on the client's connection, with the client's login."""
        command |= {"$db": database} | {name: template[name] for name in _STABLE_API if name in template}
        return codec.decode(wire.parse(self._exchange(wire.op_msg(codec.encode(command)))).body)

    def _exchange(self, request: bytes) -> bytes:
        self._server.send(request)
        return self._server.receive()
