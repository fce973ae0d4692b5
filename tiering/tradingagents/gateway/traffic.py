"""Track the commands that the gateway's clients are running, so that documents in use are not archived."""

from __future__ import annotations

import time
from collections import Counter, deque

from tiering.tradingagents.gateway.plan.clients import bypassing_hosts, direct_hosts
from tiering.tradingagents.gateway.plan.commands import StubCatalog, reach_of
from tiering.tradingagents.gateway.plan.filters import EVERYTHING, Reach, unite_reaches
from tiering.tradingagents.gateway.plan.stubs import Document
from tiering.tradingagents.gateway.stores.server import OWN_SCAN, UpstreamServer

RECENT_SECONDS = 300
_LISTINGS_MAX = 5
_HANDSHAKE_SECONDS = 0.2


class RunningCommands:
    """A registry of the commands that the gateway's clients are currently running.

    It needs no lock, because each change is a single operation on a dict or list. A client's command is registered
    before it looks for archived documents, and an archiving run claims its documents before it calls `reach_in_use`. At
    least one of the two therefore sees the other.

    Attributes:
        connections: The MongoDB connection ID of each client session.
        counts: Counters of commands, restored documents and failures since the start, for monitoring.
    """

    def __init__(self) -> None:
        self.connections: dict[object, int] = {}
        self.counts = Counter(commands=0, recalled_documents=0, failed_recalls=0)
        self._failed_at: deque[float] = deque(maxlen=10_000)
        self._running: dict[object, Document] = {}
        self._begun: list[Document] | None = None

    def begin(self, session: object, command: Document) -> None:
        """Record that a client session has started to run a command."""
        self._running[session] = command
        self.counts["commands"] += 1
        if (begun := self._begun) is not None:
            begun.append(command)

    def end(self, session: object) -> None:
        """Note that the server has finished a session's command."""
        self._running.pop(session, None)

    def note_failure(self) -> None:
        """Count a command that was refused."""
        self.counts["failed_recalls"] += 1
        self._failed_at.append(time.monotonic())

    def recent_failures(self) -> int:
        """Count the commands that were refused in the last RECENT_SECONDS."""
        since = time.monotonic() - RECENT_SECONDS
        return sum(at > since for at in self._failed_at.copy())

    def reach_in_use(self, server: UpstreamServer, catalog: StubCatalog, namespace: str) -> Reach:
        """Describe the documents of a collection that running commands, open cursors or transactions may be using.

        The server is asked for the cursors, because they outlive their connection and the gateway.
        """
        for _ in range(_LISTINGS_MAX):
            self._begun = begun = list[Document]()
            try:
                running = list(self._running.copy().values())
                operations = server.operations()
            finally:
                self._begun = None
            cursors = [op["cursor"] for op in operations if "cursor" in op]
            cursor_ids = [cursor.get("cursorId") for cursor in cursors]
            # The listing is not atomic: it can miss a cursor that a getMore takes up meanwhile.
            if any("getMore" in command and command["getMore"] not in cursor_ids for command in (*running, *begun)):
                continue
            if any(self._is_opaque(op, namespace) for op in operations):
                continue
            commands = [*running, *(cursor.get("originatingCommand", {}) for cursor in cursors)]
            client_commands = [command for command in commands if command.get("comment") != OWN_SCAN]
            return unite_reaches(reach_of(command, catalog).get(namespace, []) for command in client_commands)

        # No listing was conclusive, so every document may be in use.
        return EVERYTHING

    def direct_clients(self, server: UpstreamServer) -> list[str]:
        """List the hosts of all clients that connect directly to MongoDB, including administration tools."""
        return direct_hosts(server.operations(), set(self.connections.copy().values()))

    def bypassing_clients(self, server: UpstreamServer) -> list[str]:
        """List the hosts from which the application bypasses the gateway."""
        gateway_ids = set(self.connections.copy().values())
        operations = server.operations()
        if not bypassing_hosts(operations, gateway_ids):
            return []

        # A connection of the gateway looks direct while it is being opened or closed.
        time.sleep(_HANDSHAKE_SECONDS)
        gateway_ids.update(self.connections.copy().values())
        open_ids = {op.get("connectionId") for op in server.operations()}
        return bypassing_hosts((op for op in operations if op.get("connectionId") in open_ids), gateway_ids)

    def is_dumping(self, server: UpstreamServer) -> bool:
        """Return whether `mongodump` is connected directly to MongoDB, bypassing the gateway.

        Such a dump may read the markers and the documents in any order.
        """
        dump_ids = {op.get("connectionId") for op in server.operations() if op.get("appName") == "mongodump"}
        return bool(dump_ids - {None, *self.connections.copy().values()})

    def _is_opaque(self, operation: Document, namespace: str) -> bool:
        """Return whether it is impossible to tell which documents a running MongoDB operation uses.

        That applies to any transaction, and to a command on the collection from a direct client or a killed gateway.
        """
        if operation.get("transaction", {}).get("parameters", {}).get("autocommit") is False:
            return True
        is_foreign = operation.get("connectionId") not in self.connections.copy().values()
        is_command = operation.get("active", False) and "cursor" not in operation
        return bool(is_command and is_foreign and operation.get("ns") == namespace)
