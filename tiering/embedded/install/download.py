"""Download the package archives that a lock file lists, resuming interrupted downloads.

An archive gets its final file name only after its hash has been verified.
"""

from __future__ import annotations

import hashlib
import os
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import httpx

from tiering.config.proxies import exempt_own_servers
from tiering.embedded.errors import NotOnMirror, StackError, Unavailable
from tiering.embedded.install.conda import OTHER_SOURCE_HINT
from tiering.embedded.install.lock import LockedPackage

CONNECTIONS = 4
ATTEMPTS_WITHOUT_PROGRESS = 3
RETRY_SECONDS = 0.5
BAR_WIDTH = 20


def is_intact(package: LockedPackage, file: Path) -> bool:
    """Return whether a downloaded file exists and has the size and hash that the lock file gives for the package."""
    if not file.is_file() or file.stat().st_size != package.size:
        return False
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest() == package.sha256


def download(
    packages: Sequence[LockedPackage], url: str, folder: Path, timeout: float, report: Callable[[str], None]
) -> None:
    """Download conda packages from the channel at `url`.

    The first failure stops the other downloads. Partly downloaded files are kept.

    Raises:
        NotOnMirror: the channel lacks one of the packages.
        Unavailable: the channel cannot be reached, or sends nothing for `timeout` seconds several times in a row.
        StackError: a downloaded file has the wrong hash.
    """
    exempt_own_servers(url)
    try:
        client = httpx.Client(follow_redirects=True, timeout=timeout, headers={"Accept-Encoding": "identity"})
    except (OSError, ValueError, ImportError) as exc:
        cause = f"the proxy or certificate settings cannot be used ({type(exc).__name__})"
        raise Unavailable("download", "servers", cause, "Check HTTPS_PROXY, ALL_PROXY and SSL_CERT_FILE.") from None
    with client, ThreadPoolExecutor(CONNECTIONS) as pool:
        transfer = _ChannelTransfer(
            client, httpx.URL(url), folder, _DownloadMeter(sum(package.size for package in packages), report)
        )
        try:
            largest_first = sorted(packages, key=lambda package: -package.size)
            for future in as_completed([pool.submit(transfer.fetch, package) for package in largest_first]):
                future.result()
        finally:
            transfer.cancelled.set()


class _DownloadMeter:
    """Reports the progress of all downloads: as a bar on a terminal, and in a few plain lines elsewhere."""

    def __init__(self, total_bytes: int, report: Callable[[str], None]) -> None:
        self._total_bytes = total_bytes
        self._report = report
        self._is_terminal = sys.stderr is not None and sys.stderr.isatty()
        self._steps = BAR_WIDTH if self._is_terminal else 5
        self._reported = 0
        self._sizes: dict[str, int] = {}
        self._lock = threading.Lock()

    def update(self, package: LockedPackage, size: int) -> None:
        with self._lock:
            self._sizes[package.file] = min(size, package.size)
            done_bytes = sum(self._sizes.values())
            if (step := done_bytes * self._steps // self._total_bytes) > self._reported:
                self._reported = step
                bar = f"[{'#' * step:-<{BAR_WIDTH}}] " if self._is_terminal else ""
                self._report(f"{bar}downloaded {done_bytes / 1e6:.0f} of {self._total_bytes / 1e6:.0f} MB")


class _ChannelTransfer:
    """Downloads packages from one conda channel into one folder."""

    def __init__(self, client: httpx.Client, url: httpx.URL, folder: Path, meter: _DownloadMeter) -> None:
        self._client = client
        self._folder = folder
        self._meter = meter
        # httpx logs URLs, so the password goes apart.
        self._auth = (url.username, url.password) if url.userinfo else None
        self._url = str(url.copy_with(userinfo=b""))
        self._host = url.netloc.decode()
        self.cancelled = threading.Event()

    def fetch(self, package: LockedPackage) -> None:
        part = self._folder / f"{package.archive}.part"
        for _ in range(2):  # the damage may be in the part that an earlier run left
            self._download_remainder(package, part)
            if self.cancelled.is_set():
                return
            if is_intact(package, part):
                os.replace(part, self._folder / package.archive)
                return
            part.unlink()
        cause = f"{self._host} sent a file whose SHA-256 differs from the hash in the lock file"
        raise StackError("download", package.archive, cause, OTHER_SOURCE_HINT)

    def _download_remainder(self, package: LockedPackage, part: Path) -> None:
        """Download the rest of a partial file, retrying for as long as each attempt adds data."""
        part.touch()
        failures = 0
        size_max = part.stat().st_size
        while part.stat().st_size < package.size and not self.cancelled.is_set():
            if not (cause := self._request(package, part)):
                return
            failures = 0 if part.stat().st_size > size_max else failures + 1
            size_max = max(size_max, part.stat().st_size)
            if failures == ATTEMPTS_WITHOUT_PROGRESS:
                raise Unavailable("download", package.archive, cause, f"Run the command again. {OTHER_SOURCE_HINT}")
            self.cancelled.wait(RETRY_SECONDS * failures)

    def _request(self, package: LockedPackage, part: Path) -> str:
        """Make one HTTP request, and append its data to the partial file. Return the cause of failure, or ""."""
        size = part.stat().st_size
        headers = {"Range": f"bytes={size}-"} if size else {}
        try:
            with self._client.stream("GET", f"{self._url}/{package.file}", headers=headers, auth=self._auth) as reply:
                if reply.status_code in (404, 410):
                    raise NotOnMirror(
                        "download", package.archive, f"{self._host} does not have this package", OTHER_SOURCE_HINT
                    )
                if reply.status_code == 416:  # its file is shorter than ours: the hash check rejects it
                    return ""
                if not reply.is_success:
                    return f"{self._host} answered {reply.status_code} {reply.reason_phrase}"
                with part.open("ab" if reply.status_code == 206 else "wb") as file:
                    for chunk in reply.iter_bytes():
                        file.write(chunk)
                        file.flush()  # so that a killed download resumes from here
                        self._meter.update(package, file.tell())
                        if file.tell() > package.size or self.cancelled.is_set():
                            break
        except httpx.TimeoutException:
            return f"{self._host} sent nothing for {self._client.timeout.read:g} s"
        except httpx.ConnectError as exc:
            return f"cannot connect to {self._host} ({exc})"
        except httpx.RequestError as exc:
            return f"the connection to {self._host} failed ({exc})"
        return ""
