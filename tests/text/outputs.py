"""A terminal to write to, and a drill report that carries a given text."""

from __future__ import annotations

import os
import pty
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr
from datetime import UTC, datetime, timedelta

from tiering.model.recovery import Component, Defect, DrillReport, Incident, Measured, Phase, Recovery

NOON = datetime(2026, 11, 23, 12, tzinfo=UTC)


@contextmanager
def terminal() -> Iterator[list[bytes]]:
    """Replace stderr with a terminal; afterwards the list holds what was written."""
    master, slave = pty.openpty()
    parts: list[bytes] = []

    def read() -> None:
        try:
            while part := os.read(master, 65536):
                parts.append(part)
        except OSError:  # Linux reports a closed terminal this way
            return

    reader = threading.Thread(target=read)
    reader.start()
    with open(slave, "w", encoding="utf-8", errors="backslashreplace") as stream, redirect_stderr(stream):
        yield parts
    reader.join()
    os.close(master)


def drill_report(text: str) -> DrillReport:
    """Build a drill report with the text in every text field."""
    hour = timedelta(hours=1)
    measured = Measured(Component.MONGODB, True, hour, hour, hour, hour, text)
    defect = Defect("restore_failed", text, text)
    phase = Phase("restore", text, 1.0, 1.0)
    return DrillReport(
        *("20261123T120000Z-tier2", 2, Incident.COMPLETE_OUTAGE, Recovery.FULL, "all of it", 1, NOON, NOON, NOON),
        *((), 0, (phase,), (measured,), (defect,), (text,)),
    )
