"""Store a note for each scheduled job that a command has run. The functions run in the caller's transaction."""

from __future__ import annotations

import json
from dataclasses import asdict, fields
from datetime import UTC, datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.model.jobs import JobRecord
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.ledger.notes import list_notes, put_note, read_note

_PREFIX = "job "
_SINCE = "jobs recorded since"


def read_job_records(connection: Connection) -> dict[str, JobRecord]:
    """Return the record of each job that a command has run, by the name of the job's deployment."""
    records = {}
    for name, text in list_notes(connection, _PREFIX).items():
        saved = json.loads(text)
        values = {field.name: saved[field.name] for field in fields(JobRecord) if saved.get(field.name)}
        times: dict[str, Any] = {
            key: datetime.fromisoformat(value) for key, value in values.items() if key.endswith("_at")
        }
        records[name] = JobRecord(**values | times)
    return records


def put_job_record(connection: Connection, job: str, record: JobRecord) -> None:
    """Replace the record of a job. Do nothing if Tiering is not installed."""
    if is_ledger_installed(connection):
        put_note(connection, _PREFIX + job, json.dumps(asdict(record), default=datetime.isoformat))
        start_records(connection)


def start_records(connection: Connection) -> None:
    """Note that jobs are recorded from now on, unless they already are, or Tiering is not installed."""
    if is_ledger_installed(connection) and not read_note(connection, _SINCE):
        put_note(connection, _SINCE, datetime.now(UTC).isoformat())


def read_start_of_records(connection: Connection) -> datetime | None:
    """Return since when jobs have been recorded."""
    text = read_note(connection, _SINCE)
    return datetime.fromisoformat(text) if text else None
