"""Difficult text in a real browser: `python -m tests.text.browser` opens Prefect's pages of it in Chromium.

Needs `chromium` on the PATH. Fails if a text became markup, or if the page requested a URL that a text contains.
"""

from __future__ import annotations

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from prefect.artifacts import create_markdown_artifact
from prefect.client.orchestration import get_client
from prefect.settings import PREFECT_API_URL, PREFECT_HOME, temporary_settings

from tasks import artifacts
from tests.support.difficult import SITE, TEXTS, squeezed
from tests.support.servers.prefect_server import serve
from tiering.embedded import Stack
from tiering.model.text import markdown, one_line

CONTROL = f'<img src="http://{SITE}/control"> [a link](http://{SITE}/link)'
"""Left unescaped, to show that this check would detect it."""


@contextmanager
def listening() -> Iterator[tuple[int, list[str]]]:
    """Serve every URL in the texts, and record the requests in the list."""
    asked: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            asked.append(self.path)
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            """Log nothing; the list records the request."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port, asked
        server.shutdown()


def shown(url: str, site_port: int) -> str:
    """Open a page, run its scripts, and return the resulting DOM."""
    browser = shutil.which("chromium") or sys.exit("no chromium on the PATH: install your system's package")
    flags = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"]
    flags += ["--disable-component-update", "--disable-sync", "--virtual-time-budget=20000", "--dump-dom"]
    flags += [f"--host-resolver-rules=MAP {SITE}:80 127.0.0.1:{site_port}"]
    flags += ["--no-sandbox"] if os.geteuid() == 0 else []  # else it does not start as root
    with tempfile.TemporaryDirectory(prefix="tiering-browser-") as profile:
        command = [browser, *flags, f"--user-data-dir={profile}", url]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def main() -> None:
    """Publish pages and a table of the texts, open them, and print the findings."""
    with (
        tempfile.TemporaryDirectory(prefix="tiering-browser-") as directory,
        listening() as (port, asked),
        Stack(Path(directory) / "stack", services=["postgres"]) as stack,
        serve(stack) as server,
    ):
        api = server.client["PREFECT_API_URL"]
        with temporary_settings({PREFECT_API_URL: api, PREFECT_HOME: Path(server.client["PREFECT_HOME"])}):
            control = create_markdown_artifact(CONTROL, "control")
            texts = {name: text for name, text in TEXTS.items() if name != "very long"}
            page = "\n\n".join(markdown(text) for text in texts.values())
            artifacts.publish_page(page, "page", "a page")
            artifacts.publish_table([{"text": text} for text in texts.values()], "table", "a table")
            with get_client(sync_client=True) as client:
                made = {one["key"]: one["id"] for one in client.request("POST", "/artifacts/filter", json={}).json()}
        ui = api.removesuffix("/api")
        seen = shown(f"{ui}/artifacts/artifact/{control}", port)
        assert f'href="http://{SITE}/link"' in seen, f"the control does not show: {seen[-3000:]}"
        assert "/control" in asked, "the control's image was not asked for"
        asked.clear()
        for key in ("page", "table"):
            seen = shown(f"{ui}/artifacts/artifact/{made[key]}", port)
            markup = re.findall(rf"<[^<>]*(?:src|href)=\"[^\"]*(?:{SITE}|javascript:)[^>]*>|<b>b|<[^<>]*onerror=", seen)
            read = squeezed(html.unescape(re.sub(r"<[^>]+>", "", seen)))
            missing = [name for name, text in texts.items() if squeezed(one_line(text)) not in read]
            print(f"{key}: markup {markup}; asked for {asked}; not to be read {missing}")
            if markup or asked or missing:
                sys.exit(1)


if __name__ == "__main__":
    main()
