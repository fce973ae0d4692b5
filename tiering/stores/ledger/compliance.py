"""Access the database's copy of the compliance records, which document legal holds and erasures of personal data.

This module also reads the tables `tiering.hold` and `tiering.erasure`, from which the records are generated.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_value
from tiering.upgrade.readers.ledgers import HOLD_END


@dataclass(frozen=True, slots=True)
class HoldRow:
    """A legal hold, active or lifted, as stored in the table `tiering.hold`."""

    dataset: str
    begin: datetime | None
    placed_at: datetime
    reason: str
    placed_by: str
    is_lifted: bool
    end: datetime | None


@dataclass(frozen=True, slots=True)
class ErasureRow:
    """A request to erase a person's data, as stored in `tiering.erasure`, without its certificate. `salt` is in hex."""

    erasure_id: int
    salt: str
    subject_hash: str
    reason: str
    asked_by: str
    opened_at: datetime
    closed_at: datetime | None


def record_names(database: Postgres, kind: str) -> set[str]:
    """Return the names of the compliance records that start with `kind`. An empty `kind` returns all names."""
    with database.transaction("list", "compliance records", read_only=True) as connection:
        rows = fetch(connection, "SELECT name FROM tiering.compliance_record WHERE starts_with(name, %s)", (kind,))
    return {name for (name,) in rows}


def record_bodies(database: Postgres, kind: str, names: Collection[str] | None = None) -> dict[str, bytes]:
    """Read the contents of the compliance records whose names start with `kind`, optionally limited to `names`."""
    with database.transaction("read", "compliance records", read_only=True) as connection:
        rows = fetch(
            connection,
            """SELECT name, body FROM tiering.compliance_record
               WHERE starts_with(name, %(kind)s) AND (%(names)s::text[] IS NULL OR name = ANY(%(names)s))""",
            {"kind": kind, "names": None if names is None else list(names)},
        )
    return {name: bytes(body) for name, body in rows}


def put_records(database: Postgres, bodies: Mapping[str, bytes]) -> None:
    """Insert compliance records in one transaction, skipping those that already exist."""
    if bodies:
        with database.transaction("write", "compliance records") as connection:
            # The rows are inserted in name order, so that two concurrent writers cannot deadlock.
            execute(
                connection,
                """INSERT INTO tiering.compliance_record SELECT * FROM unnest(%s::text[], %s::bytea[]) ORDER BY 1
                   ON CONFLICT DO NOTHING""",
                (list(bodies), list(bodies.values())),
            )


def hold_rows(database: Postgres) -> list[HoldRow]:
    """List all recorded legal holds, including those that have been lifted."""
    with database.transaction("list", "holds", read_only=True) as connection:
        rows = fetch(
            connection,
            f"""SELECT dataset, begin_at, placed_at, reason, placed_by, released_at IS NOT NULL, {HOLD_END}
                FROM tiering.hold""",
        )
    return [HoldRow(*row) for row in rows]


def erasure_rows(database: Postgres) -> list[ErasureRow]:
    """List all recorded erasures of personal data, oldest first."""
    with database.transaction("list", "erasures", read_only=True) as connection:
        rows = fetch(
            connection,
            """SELECT erasure_id, encode(salt, 'hex'), subject_hash, reason, asked_by, opened_at, closed_at
               FROM tiering.erasure ORDER BY erasure_id""",
        )
    return [ErasureRow(*row) for row in rows]


def erasure_certificate(database: Postgres, erasure_id: int) -> dict[str, Any] | None:
    """Return the certificate that documents an erasure of personal data, or None if the erasure is unfinished."""
    with database.transaction("read", f"erasure {erasure_id}", read_only=True) as connection:
        statement = "SELECT certificate FROM tiering.erasure WHERE erasure_id = %s"
        certificate: dict[str, Any] | None = fetch_value(connection, statement, (erasure_id,))
    return certificate


def server_time(database: Postgres) -> datetime:
    """Read the database server's clock."""
    with database.transaction("read the clock of", database.name, read_only=True) as connection:
        now: datetime = fetch_value(connection, "SELECT clock_timestamp()")
    return now
