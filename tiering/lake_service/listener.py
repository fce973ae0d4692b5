"""Accept TCP connections to the lake service, and serve each client in its own thread.

The lake service is the server through which PostgreSQL reads the Parquet files on S3.
"""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from pydantic import SecretStr

from tiering import errors
from tiering.config.proxies import is_loopback
from tiering.lake_service import login
from tiering.lake_service.channel import Channel
from tiering.lake_service.engines import EnginePool
from tiering.lake_service.limits import ServiceUsage
from tiering.lake_service.plan.wire import Refusal, SqlState, error_response
from tiering.lake_service.session import Session
from tiering.lake_service.tls import generate_certificate, load_certificate
from tiering.process.service import Reporter, parse_address
from tiering.settings import Settings
from tiering.stores.opening import Stores
from tiering.stores.postgres.lake_server import read_password

_ACCEPT_SECONDS = 0.5
_CLOSE_SECONDS = 10.0
_REPORT_SECONDS = 10.0


class LakeListener:
    """Accepts and serves the lake service's client connections until it is closed.

    Raises SettingsError if the address is in use, or the TLS certificate is unusable.
    """

    def __init__(
        self, settings: Settings, current_stores: Callable[[], Stores], usage: ServiceUsage, report: Reporter
    ) -> None:
        self._current_stores = current_stores
        self._usage = usage
        self._report = report
        tls_file = settings.lake_service_tls_file
        address = parse_address(settings.lake_service_listen)
        self._certificate = load_certificate(tls_file) if tls_file else generate_certificate(settings.scratch_dir)
        self._requires_tls = bool(tls_file) or not is_loopback(address[0])
        try:
            self._socket = socket.create_server(
                address, family=socket.AF_INET6 if ":" in address[0] else socket.AF_INET
            )
        except OSError as exc:
            hint = "Set TIERING_LAKE_SERVICE_LISTEN to another address or port, and run `tiering install`."
            raise errors.SettingsError("listen", settings.lake_service_listen, str(exc), hint) from exc
        self.port: int = self._socket.getsockname()[1]
        self._closed = threading.Event()
        self._report_at = 0.0
        self._channels: dict[threading.Thread, Channel] = {}
        self._sessions: dict[bytes, Session] = {}
        self._engines = EnginePool(usage.limits.reader_bytes * 3 // 4)
        self._accepting = threading.Thread(target=self._accept, name="lake-service", daemon=True)
        self._accepting.start()

    def close(self) -> None:
        """Stop listening, cut every connection, and wait briefly for their threads."""
        self._closed.set()
        with self._socket, suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        channels = self._channels.copy()
        deadline = time.monotonic() + _CLOSE_SECONDS
        for channel in channels.values():
            channel.cut()
        for session in self._sessions.copy().values():
            session.cancellation.request()
        for thread in channels:
            thread.join(max(0.0, deadline - time.monotonic()))
        self._engines.close()

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                client, (host, *_) = self._socket.accept()
            except OSError as exc:
                if not self._closed.wait(_ACCEPT_SECONDS):
                    self._report_problem(f"cannot accept a connection: {exc}")
                continue
            if len(self._channels) >= 2 * self._usage.limits.sessions:
                client.close()
                self._report_problem(f"refused a connection from {host}: too many are open")
                continue
            channel = Channel(client)
            thread = threading.Thread(target=self._serve, args=(channel, host), name="lake-session", daemon=True)
            self._channels[thread] = channel
            thread.start()

    def _serve(self, channel: Channel, host: str) -> None:
        try:
            channel.tune()
            channel.allow_seconds(self._usage.limits.login_seconds)
            greeting = login.receive_greeting(channel, self._certificate)
            if greeting.cancel_key is None:
                self._run_session(channel, greeting)
            elif session := self._sessions.get(greeting.cancel_key):  # before version 17, libpq sends it without TLS
                session.cancellation.request()
        except Refusal as exc:
            self._report_problem(f"closed a connection from {host}: {exc}")
            with suppress(OSError):
                channel.flush(error_response(exc, "FATAL"))
        except ConnectionError, TimeoutError:
            pass  # the ordinary ends
        except OSError as exc:
            self._report_problem(f"closed a connection from {host}: {exc}")
        finally:
            del self._channels[threading.current_thread()]
            channel.close()

    def _run_session(self, channel: Channel, greeting: login.Greeting) -> None:
        if self._requires_tls and not greeting.binding_hash:
            hint = (
                "Run `tiering install` with the same settings as the lake service, so that PostgreSQL connects with "
                "TLS."
            )
            raise Refusal(SqlState.INVALID_AUTHORIZATION, "TLS is required, but the client connected without it", hint)
        login.authenticate(channel, greeting, self._read_password)
        if not self._usage.sessions.acquire(blocking=False):
            raise Refusal(SqlState.TOO_MANY_CONNECTIONS, "too many sessions are open", "Retry in a minute.")
        cancel_key = secrets.token_bytes(8)
        session = self._sessions[cancel_key] = Session(
            channel, self._current_stores, self._usage, self._engines, self._report
        )
        try:
            self._usage.count(connections=1)
            login.welcome(channel, cancel_key)
            session.run()
        finally:
            del self._sessions[cancel_key]
            self._usage.sessions.release()

    def _read_password(self) -> SecretStr | None:
        try:
            with self._current_stores().warm.transaction("read", "the user mapping", read_only=True) as connection:
                return read_password(connection)
        except errors.TieringError as exc:  # its text is not for a client that has not logged in
            self._report_problem(str(exc))
            raise Refusal(
                SqlState.STORE_UNAVAILABLE,
                "the service cannot check the login, because it cannot read the password from PostgreSQL",
                "For the cause, see the lake service's log.",
            ) from exc

    def _report_problem(self, text: str) -> None:
        """Report a problem at most once per _REPORT_SECONDS, because anyone who can connect can trigger reports."""
        if time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + _REPORT_SECONDS
            self._report(text)
