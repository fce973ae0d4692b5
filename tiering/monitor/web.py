"""Serve the page for people at `/`, and the same numbers for Prometheus at `/metrics`. Asks no store."""

from __future__ import annotations

import hmac
import ipaddress
from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from pydantic import SecretStr

from tiering import errors
from tiering.monitor.plan.metrics import NUMBERS
from tiering.monitor.plan.page import draw_page
from tiering.monitor.rounds import Rounds

SECONDS_MAX = 10.0
"""A reader that is slower is left."""

SAFE = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
}


class Server(ThreadingHTTPServer):
    """The server of both.

    Args:
        listen: host:port.
        rounds: whose state is shown.
        login: user:password that readers need; None: whoever reaches the port may read.

    Raises:
        SettingsError: no address, or it is taken.
    """

    daemon_threads = True

    def __init__(self, listen: str, rounds: Rounds, login: SecretStr | None) -> None:
        host, _, port = listen.rpartition(":")
        if not host or not port.isdigit():
            raise errors.SettingsError("listen", listen, "no address", "Write host:port, as in 127.0.0.1:9464.")
        try:
            super().__init__((host.strip("[]"), int(port)), partial(_Handler, rounds, login, host))
        except (OSError, OverflowError) as exc:
            hint = "Choose another with --listen or TIERING_MONITOR_LISTEN."
            raise errors.SettingsError("listen", listen, str(exc), hint) from exc

    def handle_error(self, request: object, client_address: object) -> None:
        """Say nothing of readers that went away."""


class _Handler(BaseHTTPRequestHandler):
    timeout = SECONDS_MAX
    server_version, sys_version = "tiering", ""

    def __init__(self, rounds: Rounds, login: SecretStr | None, host: str, *arguments: object) -> None:
        self._rounds, self._login, self._host = rounds, login, host
        super().__init__(*arguments)  # type: ignore[arg-type]

    def do_GET(self) -> None:  # noqa: N802 - its name is given
        """Answer."""
        if not self._is_meant():
            self._answer(HTTPStatus.MISDIRECTED_REQUEST, "text/plain", b"not here\n")
        elif not self._is_known():
            self._answer(
                HTTPStatus.UNAUTHORIZED, "text/plain", b"log in\n", {"WWW-Authenticate": 'Basic realm="tiering"'}
            )
        elif self.path == "/":
            with self._rounds.lock:
                page = draw_page(self._rounds.state, self._rounds.history)
            self._answer(HTTPStatus.OK, "text/html; charset=utf-8", page.encode())
        elif self.path == "/metrics":
            registry = CollectorRegistry()
            registry.register(_Numbers(self._rounds))
            self._answer(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", generate_latest(registry))
        else:
            self._answer(HTTPStatus.NOT_FOUND, "text/plain", b"there are / and /metrics\n")

    def _is_meant(self) -> bool:
        """On loopback, refuse names that lead here by somebody else's DNS: a page of his could read ours."""
        name = self.headers.get("Host", "").rpartition(":")[0] or self.headers.get("Host", "")
        return not _is_loopback(self._host) or _is_loopback(name)

    def _is_known(self) -> bool:
        if self._login is None:
            return True
        wanted = b"Basic " + b64encode(self._login.get_secret_value().encode())
        return hmac.compare_digest(self.headers.get("Authorization", "").encode(), wanted)

    def _answer(self, status: HTTPStatus, kind: str, content: bytes, more: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {**SAFE, **(more or {}), "Content-Type": kind, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - its name is given
        """Keep no log of readers."""


class _Numbers:
    """The numbers of the last look, as prometheus_client wants them."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds = rounds

    def collect(self) -> Iterator[Metric]:
        """Yield each number with all that it belongs to, and the alerts."""
        with self._rounds.lock:
            state = self._rounds.state
        for number in NUMBERS:
            family = GaugeMetricFamily(f"tiering_{number.name}", number.text, labels=[number.of] if number.of else [])
            for series, value in sorted(state.values.items()):
                if series.name == number.name:
                    family.add_metric([series.of] if number.of else [], value)
            yield family
        ringing = GaugeMetricFamily("tiering_alert", "1: it rings.", labels=["alert", "of"])
        for (name, of), standing in sorted(state.standings.items()):
            ringing.add_metric([name, of], float(standing.is_ringing))
        yield ringing
        yield GaugeMetricFamily("tiering_looked_at_seconds", "When the stores were looked at last.", value=state.now)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
