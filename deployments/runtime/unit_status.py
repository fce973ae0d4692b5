"""Report the state of `tiering.service`: to systemd when it has started, and to the user when it has failed.

The monitor, Prefect and its workers all run in that unit, so none of them can report its failure. systemd runs
`python -m deployments.runtime.unit_status STACK_DIR` whenever the unit stops.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

from pydantic import SecretStr

from tiering.config.prefect_api import is_reference
from tiering.embedded import inherited_environment
from tiering.settings import read_variables

NOTIFY_SOCKET = "NOTIFY_SOCKET"
NOTIFIED_FILE = "failure-notified"
REPEAT_SECONDS = 4 * 3600.0
"""systemd tries again every 15 seconds, but the notification is repeated only as often as that of an alert."""


def take_notify_socket() -> str:
    """Return systemd's socket, or "" if there is none. Remove its variable, which the servers must not inherit."""
    return os.environ.pop(NOTIFY_SOCKET, "")


def report_ready(address: str) -> None:
    """Let `systemctl start` succeed, as sd_notify(3) does. Do nothing if `address` is empty."""
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.sendto(b"READY=1", f"\0{address[1:]}" if address.startswith("@") else address)


def notify_of_failure(stack_dir: Path, result: str, now: float) -> None:
    """Send `MonitorSilent` unless the unit was stopped on purpose, or the user has been notified recently.

    Args:
        result: The value of SERVICE_RESULT, see systemd.exec(5).
    """
    notified = stack_dir / NOTIFIED_FILE
    if result == "success":
        notified.unlink(missing_ok=True)
        return
    if notified.exists() and abs(now - notified.stat().st_mtime) < REPEAT_SECONDS:
        return
    from tiering.recovery import Notice, send_notification

    # The other settings are not loaded, because an invalid one may be the cause. A Secret block needs Prefect.
    lines, exported = read_variables()
    urls = (lines | exported).get("TIERING_NOTIFY_URLS", "")
    text = (
        f"tiering.service has failed on {socket.gethostname()} ({result}), so the monitor and the scheduled flows are "
        "not running. systemd keeps trying to start it. For the cause, run `journalctl -u tiering`."
    )
    _, *deliveries = send_notification(
        SecretStr("" if is_reference(urls) else urls), Notice("MonitorSilent", text, is_good=False)
    )
    if any(not delivery.problem for delivery in deliveries):
        with suppress(OSError):  # such as a full disk
            stack_dir.mkdir(mode=0o700, exist_ok=True)
            notified.touch()


if __name__ == "__main__":
    notify_of_failure(Path(sys.argv[1]), inherited_environment()["SERVICE_RESULT"], time.time())
