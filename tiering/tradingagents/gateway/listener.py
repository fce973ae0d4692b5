"""The gateway's TCP listener, which accepts MongoDB clients and serves each in its own thread."""

from __future__ import annotations

import socket
import ssl
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

from tiering import errors
from tiering.process.service import Reporter
from tiering.tradingagents.gateway.keeper import StubKeeper
from tiering.tradingagents.gateway.plan.wire import Malformed
from tiering.tradingagents.gateway.recall import RecallBudget
from tiering.tradingagents.gateway.session import ClientSession, MessageSocket, OpenTransactions

CONNECTIONS_MAX = 2000
HANDSHAKE_SECONDS = 30.0
_ACCEPT_SECONDS = 0.5


def load_certificate(file: Path) -> ssl.SSLContext:
    """Load the certificate and key from a PEM file, and return a TLS context for serving clients.

    Raises:
        SettingsError: The file cannot be loaded.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(file, password="")
    except OSError as exc:
        hint = "TIERING_GATEWAY_TLS_FILE must be a PEM file with the certificate and its unencrypted key."
        raise errors.SettingsError("read", str(file), str(exc), hint) from exc
    return context


class GatewayListener:
    """Accepts connections from MongoDB clients, and serves each in its own thread until the listener is closed.

    Raises:
        SettingsError: The address cannot be bound, for example because it is in use.
    """

    def __init__(
        self,
        address: tuple[str, int],
        tls: ssl.SSLContext | None,
        keeper: StubKeeper,
        budget: RecallBudget,
        report: Reporter,
    ) -> None:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        try:
            self._socket = socket.create_server(address, family=family, backlog=1024)
        except OSError as exc:
            hint = "Choose another address with --listen or TIERING_GATEWAY_LISTEN."
            raise errors.SettingsError("listen", f"{address[0]}:{address[1]}", str(exc), hint) from exc
        self._tls = tls
        self._keeper = keeper
        self._report = report
        self._transactions = OpenTransactions()
        self._budget = budget
        self._closed = threading.Event()
        self._slots = threading.Semaphore(CONNECTIONS_MAX)
        self._open: dict[threading.Thread, tuple[socket.socket, ...]] = {}
        self._accepting = threading.Thread(target=self._accept, name="gateway", daemon=True)
        self._accepting.start()

    def close(self) -> None:
        """Stop listening, and cut every connection."""
        self._closed.set()
        for connection in (self._socket, *(sock for pair in self._open.copy().values() for sock in pair)):
            with suppress(OSError):
                # SSLSocket.shutdown would turn TLS off while the session's thread may still be sending.
                socket.socket.shutdown(connection, socket.SHUT_RDWR)
        self._socket.close()
        self._accepting.join()

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                client, address = self._socket.accept()
            except OSError as exc:
                if not self._closed.wait(_ACCEPT_SECONDS):
                    self._report(f"cannot accept a connection: {exc}")
                continue
            if self._slots.acquire(blocking=False):
                threading.Thread(target=self._serve, args=(client, address[0]), name="session", daemon=True).start()
            else:
                client.close()
                self._report(f"refused a connection from {address[0]}: {CONNECTIONS_MAX:,} are open")

    def _serve(self, client: socket.socket, host: str) -> None:
        keeper = self._keeper
        thread = threading.current_thread()
        try:
            with ExitStack() as cleanup:
                cleanup.enter_context(client).settimeout(HANDSHAKE_SECONDS)
                if self._tls:
                    client = cleanup.enter_context(self._tls.wrap_socket(client, server_side=True))
                server = cleanup.enter_context(keeper.server.connect(keeper.address))
                self._open[thread] = client, server

                # A restore from files restarts the server and cuts every connection, so a check for each new connection
                # detects it before any command is served.
                keeper.check()

                # `close` may have missed these sockets if it ran before they were registered.
                if not self._closed.is_set():
                    sockets = MessageSocket(client), MessageSocket(server)
                    ClientSession(*sockets, keeper, self._transactions, self._budget, self._report).run()
        except ConnectionError:
            pass  # the ordinary end
        except (OSError, Malformed, errors.TieringError) as exc:
            self._report(f"closed a connection from {host}: {exc}")
        finally:
            self._open.pop(thread, None)
            self._slots.release()
