"""A notification that a channel has not accepted is tried again, also after a restart, and no channel gets it twice."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pydantic import SecretStr

from tests.support.servers.receivers import http_receiver, serving
from tiering.monitor.outbox import KEEP_SECONDS, RETRY_SECONDS_MIN, Outbox
from tiering.recovery.notify import Notice


def test_only_the_failing_channel_is_retried_in_order_and_across_a_restart(tmp_path):
    is_up = threading.Event()
    requests = []
    file = tmp_path / "outbox"

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            requests.append((is_up.is_set(), b"first" in self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200 if is_up.is_set() else 503)
            self.end_headers()

    with http_receiver() as (healthy, posts), serving(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as failing:
        urls = SecretStr(f"json://127.0.0.1:{healthy}/hook json://127.0.0.1:{failing}/s3cr3t")
        outbox = Outbox(urls, file, print)
        for title in ("first", "second"):
            outbox.add(Notice(title, "text", is_good=False), 0.0)
            outbox.deliver(1.0)
        assert outbox.problems() == ["json: refused or unreachable"]
        assert "s3cr3t" not in file.read_text()
        is_up.set()
        for _ in range(2):
            outbox = Outbox(urls, file, print)
            outbox.deliver(1.0 + RETRY_SECONDS_MIN)
    assert [post["title"] for post in posts] == ["first", "second"]
    assert requests == [(False, True), (True, True), (True, False)]
    assert outbox.problems() == []


def test_old_messages_are_dropped_and_a_damaged_file_is_ignored(tmp_path):
    (file := tmp_path / "outbox").write_text('{"version": 1, "messages": [{"chan')
    with http_receiver() as (port, posts):
        outbox = Outbox(SecretStr(f"json://127.0.0.1:{port}/hook"), file, print)
        outbox.add(Notice("old", "text", is_good=False), 0.0)
        outbox.add(Notice("new", "text", is_good=False), KEEP_SECONDS)
        outbox.deliver(KEEP_SECONDS + 1)
    assert [post["title"] for post in posts] == ["new"]
