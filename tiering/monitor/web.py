"""The monitor's HTTP server for its web pages, the data quality reports and the Prometheus metrics."""

from __future__ import annotations

import hmac
import logging
import sys
from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily
from pydantic import SecretStr

from tiering import errors
from tiering.config.proxies import is_loopback
from tiering.lifecycle.integrity import DATA_DOCS_PATH as DOCS_PATH
from tiering.model.text import one_line
from tiering.monitor.docs import SECURITY_POLICY, DataDocs
from tiering.monitor.pages.site import MonitorSite
from tiering.monitor.plan.metrics import METRICS
from tiering.monitor.polling import Poller

log = logging.getLogger(__name__)

SECONDS_MAX = 10.0
"""The socket timeout for a client."""

SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
}


class MonitorServer(ThreadingHTTPServer):
    """The monitor's HTTP server.

    Args:
        listen: The `host:port` to listen on.
        poller: The source of the current metrics and alert states.
        login: `user:password` for basic authentication.
        docs: The data quality reports, if they are served.
        site: The other web pages. By default, they show only the alerts and the metrics.

    Raises:
        SettingsError: The address is invalid or in use.
    """

    daemon_threads = True

    def __init__(
        self,
        listen: str,
        poller: Poller,
        login: SecretStr,
        docs: DataDocs | None = None,
        site: MonitorSite | None = None,
    ) -> None:
        site = site or MonitorSite(poller)
        host, _, port = listen.rpartition(":")
        if not host or not port.isdigit():
            raise errors.SettingsError(
                "listen", listen, "the address is invalid", "Use host:port, such as 127.0.0.1:9464."
            )
        try:
            super().__init__((host.strip("[]"), int(port)), partial(_RequestHandler, site, docs, login, host))
        except (OSError, OverflowError) as exc:
            hint = "Choose another address with --listen or TIERING_MONITOR_LISTEN."
            raise errors.SettingsError("listen", listen, str(exc), hint) from exc

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore clients that disconnect, and log any other error."""
        if not isinstance(sys.exception(), OSError):
            log.exception("a page could not be rendered")


class _RequestHandler(BaseHTTPRequestHandler):
    timeout = SECONDS_MAX
    server_version = "tiering"
    sys_version = ""

    def __init__(
        self, site: MonitorSite, docs: DataDocs | None, login: SecretStr, host: str, *arguments: object
    ) -> None:
        self._site = site
        self._docs = docs
        self._login = login
        self._host = host
        super().__init__(*arguments)  # type: ignore[arg-type]

    def do_GET(self) -> None:  # noqa: N802 - named by the base class
        if not self._is_host_allowed():
            self._answer(HTTPStatus.MISDIRECTED_REQUEST, "text/plain", b"host not allowed\n")
        elif not self._is_authenticated():
            challenge = {"WWW-Authenticate": 'Basic realm="tiering"'}
            self._answer(HTTPStatus.UNAUTHORIZED, "text/plain", b"authentication required\n", challenge)
        elif self.path == "/metrics":
            registry = CollectorRegistry()
            registry.register(_Exporter(self._site.poller))
            self._answer(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", generate_latest(registry))
        elif self._docs and self.path.startswith(DOCS_PATH):
            self._answer_page(self._docs, self.path.removeprefix(DOCS_PATH), SECURITY_POLICY)
        elif self._docs and f"{self.path}/" == DOCS_PATH:
            self._answer(HTTPStatus.MOVED_PERMANENTLY, "text/plain", b"", {"Location": DOCS_PATH.lstrip("/")})
        else:
            self._answer_page(self._site, self.path, SECURITY_HEADERS["Content-Security-Policy"])

    def _answer_page(self, pages: MonitorSite | DataDocs, target: str, policy: str) -> None:
        try:
            kind, content = pages.get(target)
            status = HTTPStatus.OK
        except errors.TieringError as exc:
            status = HTTPStatus.NOT_FOUND if isinstance(exc, errors.NotFound) else HTTPStatus.SERVICE_UNAVAILABLE
            kind = "text/plain; charset=utf-8"
            content = f"{one_line(str(exc))}\n".encode()
        self._answer(status, kind, content, {"Content-Security-Policy": policy})

    def _is_host_allowed(self) -> bool:
        """Return whether the request's Host header is acceptable.

        A server on a loopback address accepts only loopback names, because other names would allow DNS rebinding
        attacks.
        """
        name = self.headers.get("Host", "").rpartition(":")[0] or self.headers.get("Host", "")
        return not is_loopback(self._host.strip("[]")) or is_loopback(name.strip("[]"))

    def _is_authenticated(self) -> bool:
        expected_header = b"Basic " + b64encode(self._login.get_secret_value().encode())
        return hmac.compare_digest(self.headers.get("Authorization", "").encode(), expected_header)

    def _answer(self, status: HTTPStatus, kind: str, content: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {
            **SECURITY_HEADERS,
            **(headers or {}),
            "Content-Type": kind,
            "Content-Length": str(len(content)),
        }.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - named by the base class
        """Disable the access log."""


class _Exporter:
    """A prometheus_client collector for the last poll."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield every metric with its series, and the alert states."""
        with self._poller.lock:
            state = self._poller.state
        for metric in METRICS:
            family = GaugeMetricFamily(f"tiering_{metric.name}", metric.text, labels=[metric.of] if metric.of else [])
            for series, value in sorted(state.values.items()):
                if series.name == metric.name:
                    family.add_metric([series.of] if metric.of else [], value)
            yield family
        firing = GaugeMetricFamily("tiering_alert", "1 if the alert is firing.", labels=["alert", "of"])
        for (name, label), alert_state in sorted(state.alerts.items()):
            firing.add_metric([name, label], float(alert_state.is_firing))
        yield firing
        yield GaugeMetricFamily("tiering_looked_at_seconds", "Unix time of the last poll.", value=state.now)
