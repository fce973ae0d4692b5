"""Run Great Expectations' renderers in a child process, which exits when nobody reads the pages any more.

The monitor shares its Python interpreter with the WAL archiver, and importing Great Expectations would stall the
archiver for seconds.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from tiering.errors import StoreUnavailable
from tiering.launch import command_of
from tiering.lifecycle import checkpoints

IDLE_SECONDS = 300
"""The child process exits this long after its last request, which also limits the time to render a page."""

Json = Mapping[str, Any]


class RenderProcess:
    """Renders data quality reports in a child process, which starts on first use. Thread-safe.

    Requests and replies are exchanged as lines of JSON.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[str] | None = None

    def render_result(self, validation: Json, results: Sequence[Json]) -> Json:
        """Render the `statistics` and the `sections` of the page for a data quality check's result."""
        return self._request({"validation": validation, "results": results})

    def render_suite(self, expectations: Sequence[Json]) -> Json:
        """Render the `sections` of the page that lists a suite of data quality rules."""
        return self._request({"expectations": expectations})

    def _request(self, request: Json) -> Json:
        with self._lock:
            # A process that has been idle may have exited.
            reply = (self._process and self._exchange(request)) or self._exchange(request)
        if not reply:
            raise StoreUnavailable(
                "render",
                "Data Docs",
                "the process that renders the data quality reports has exited",
                "Look for the cause in the monitor's log.",
            )
        return dict(json.loads(reply))

    def _exchange(self, request: Json) -> str:
        process = self._process or subprocess.Popen(
            command_of(__name__), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert process.stdin is not None
        assert process.stdout is not None
        with suppress(BrokenPipeError):
            process.stdin.write(json.dumps(request) + "\n")
            process.stdin.flush()
        reply: str = process.stdout.readline()
        if reply.endswith("\n"):
            self._process = process
            return reply
        self._process = None
        process.communicate()
        return ""


def _render(request: Json) -> Json:
    if "expectations" in request:
        return {"sections": checkpoints.render_expectations(request["expectations"])}
    statistics = checkpoints.render_overview(request["validation"])
    return {"statistics": statistics, "sections": checkpoints.render_results(request["results"])}


def _serve() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    replies = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # what a library prints is no reply
    for line in sys.stdin:
        signal.alarm(IDLE_SECONDS)
        replies.write(json.dumps(_render(json.loads(line)), default=asdict) + "\n")
        replies.flush()


if __name__ == "__main__":
    _serve()
