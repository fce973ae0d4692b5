"""Check for `tiering doctor` the setup of PostgreSQL backups that use pgBackRest (`method: pgbackrest`).

The checks change nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime

from pydantic import SecretStr

from tiering import errors
from tiering.backup import GUIDE_HINT, NOT_ARCHIVING, admit_server, read_archiving_status
from tiering.backup.plan import parse_backups
from tiering.model.backup import BackupKind, StoreStrategy
from tiering.model.text import plural
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict


def check_pgbackrest(name: str, url: SecretStr, rules: StoreStrategy, *, has_programs: bool) -> Iterator[DoctorRemark]:
    """Check that the pgBackRest stanza belongs to this server, and that both are set up as the policy expects."""
    assert rules.pgbackrest is not None
    source = name.partition("/")[2]
    try:
        repository, _ = admit_server(url, source, rules.pgbackrest)
        backups = parse_backups(repository.read_info(), source, {})
        status = read_archiving_status(url)
    except errors.TieringError as exc:
        yield DoctorRemark(name, "backups", DoctorVerdict.PROBLEM, f"{exc.subject}: {exc.cause}", exc.hint)
        return
    if status.is_enabled:
        text = f"pgBackRest's {repository} has {plural(len(backups), 'backup')}"
        yield DoctorRemark(name, "backups", DoctorVerdict.OK, text)
    else:
        yield DoctorRemark(name, "backups", DoctorVerdict.PROBLEM, NOT_ARCHIVING, GUIDE_HINT)
    if not has_programs:
        text = "backups cannot be verified or restored here: the server's version of PostgreSQL is not installed"
        yield DoctorRemark(name, "backups", DoctorVerdict.LIMIT, text, "Install that version on this machine.")
    if not status.timeout_seconds:
        text = "archive_timeout is 0, so a quiet server's commits may stay unarchived for hours"
        yield DoctorRemark(name, "backups", DoctorVerdict.LIMIT, text, "Set archive_timeout to half of your RPO.")
    if backups and datetime.now(UTC) - backups[0].ended_at > rules.retention[BackupKind.FULL]:
        text = (
            f"pgBackRest still keeps a backup of {backups[0].ended_at:%F}, which is longer than the policy file and "
            "the erasure certificates state"
        )
        remedy = "Schedule `pgbackrest expire`, or raise `retention` in the policy file."
        yield DoctorRemark(name, "backups", DoctorVerdict.LIMIT, text, remedy)
