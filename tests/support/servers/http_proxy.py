"""An HTTP proxy on loopback, for the behaviour of AWS that moto lacks. moto does not check signatures."""

from __future__ import annotations

import threading
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit


@dataclass
class Answer:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


@dataclass
class Request:
    """A request to the proxy. Header names are in lower case."""

    server: str
    method: str
    path: str
    headers: dict[str, str]
    body: bytes

    def forward(self) -> Answer:
        with closing(HTTPConnection(self.server)) as connection:
            connection.request(self.method, self.path, self.body, self.headers)
            response = connection.getresponse()
            return Answer(response.status, response.read(), {k.lower(): v for k, v in response.getheaders()})


@contextmanager
def http_proxy(url, answer):
    """Yield the URL of a proxy that responds with `answer(request)`, or forwards the request if that is None."""

    class Handler(BaseHTTPRequestHandler):
        def respond(self):
            headers = {name.lower(): value for name, value in self.headers.items()}
            body = self.rfile.read(int(headers.get("content-length", 0)))
            request = Request(urlsplit(url).netloc, self.command, self.path, headers, body)
            given = answer(request) or request.forward()
            given.headers.pop("transfer-encoding", None)
            if self.command != "HEAD":
                given.headers["content-length"] = str(len(given.body))
            self.send_response_only(given.status)
            for header in (given.headers | {"connection": "close"}).items():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(given.body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
