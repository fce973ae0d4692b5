"""moto as an S3 server, for what SeaweedFS lacks: archived objects that must be restored before they can be read.

For tests only, and not part of a stack: it keeps everything in memory and accepts any credentials.
"""

from __future__ import annotations

import signal
import socket
import sys
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

from tiering.embedded.errors import StackError
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process, wait_ready

STOP_SECONDS = 5.0
ATTEMPTS = 3
ACCESS_KEY = "tiering"
SECRET_KEY = "any-will-do"


class Moto:
    """One moto server on a free port, running for the duration of the `with` block."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="tiering-moto-")
        self._port = 0

    @property
    def url(self) -> str:
        """The endpoint."""
        return f"http://127.0.0.1:{self._port}"

    def __enter__(self) -> Moto:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                self._start()
                return self
            except StackError:
                # Another program may have taken the port since we checked it.
                if attempt == ATTEMPTS:
                    self._directory.cleanup()
                    raise
        raise AssertionError

    def __exit__(self, *_: object) -> None:
        stop_process(self._process, signal.SIGTERM, STOP_SECONDS)
        self._directory.cleanup()

    def restore_in_steps(self, polls: int) -> None:
        """Make restores take time: an object is reported as in progress until it has been polled this many times.

        moto counts from the object's first request, so poll it that many times before requesting the restore.
        """
        body = f'{{"model_name": "s3::keyrestore", "transition": {{"progression": "manual", "times": {polls}}}}}'
        self._post("/moto-api/state-manager/set-transition", body)

    def _post(self, path: str, body: str) -> None:
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(self.url + path, body.encode(), headers)
        with urllib.request.urlopen(request, timeout=10) as answer:
            answer.read()

    def _start(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        directory = Path(self._directory.name)
        arguments: list[str | Path] = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self._port)]
        environment = bare_environment(directory)
        log = directory / "moto.log"
        self._process = spawn(ServerCommand("moto", arguments, log, environment, directory))
        try:
            wait_ready("moto", self._process, log, self._answers)
        except StackError:
            stop_process(self._process, signal.SIGKILL, STOP_SECONDS)
            raise

    def _answers(self) -> bool:
        try:
            with urllib.request.urlopen(f"{self.url}/moto-api/", timeout=2):
                return True
        except urllib.error.URLError, OSError:
            return False
