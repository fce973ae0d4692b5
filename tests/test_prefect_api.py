"""Refusals of Prefect Cloud, from a server on loopback that gives its documented answers."""

import json
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import httpx
import pytest

from tiering import errors
from tiering.config.prefect_api import URL, PrefectServer, _retry_seconds


@contextmanager
def server_that_answers(*statuses):
    remaining = iter(statuses)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(next(remaining))
            self.send_header("Retry-After", "0")
            self.end_headers()
            self.wfile.write(json.dumps({"detail": "Your plan has a limit."}).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()
        try:
            with closing(PrefectServer({URL: f"http://127.0.0.1:{http.server_port}/api"})) as server:
                yield server
        finally:
            http.shutdown()


@pytest.mark.parametrize(
    ("statuses", "error"),
    [([403], errors.AccessDenied), ([429, 403], errors.AccessDenied), ([429] * 3, errors.StoreUnavailable)],
)
def test_error_keeps_the_reason_of_the_server(statuses, error):
    with server_that_answers(*statuses) as server, pytest.raises(error, match="Your plan has a limit"):
        server.request("GET", "/work_pools")


@pytest.mark.parametrize(("header", "seconds"), [("7", 7), ("1.25", 1.25), ("86400", 60), ("nan", 2), ("-1", 2)])
def test_pause_follows_retry_after(header, seconds):
    assert _retry_seconds(httpx.Response(429, headers={"Retry-After": header}), 2) == seconds
