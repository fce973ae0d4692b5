"""Restore a logical backup into a new embedded PostgreSQL server, as part of `tiering rebuild`.

The restored database is then recorded as the owner of the installation's S3 buckets and MongoDB data, which allows
Tiering to write to them.
"""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import datetime

from pydantic import SecretStr

from tiering import errors
from tiering.backup import RestoreRequest, StoreBackups, read_manifest, recreate_database
from tiering.backup.plan import DumpedDatabase
from tiering.embedded import DATABASES, PREFECT, Stack
from tiering.recovery.rebuild.plan import RebuildPlan

NOTE = "the backup is logical, so later writes, other databases, Prefect's history and other roles' logins are lost"

_USABLE_NAME = re.compile(rf"(?!(postgres|template[01]|{PREFECT})$)[\w-]+", re.ASCII)


def read_databases(backups: StoreBackups, at: datetime | None) -> list[DumpedDatabase]:
    """Describe the databases in the last logical backup at or before `at`; raise NotFound if there is none."""
    return read_manifest(backups.catalogue, backups.newest_entry(at).backup)


def require_restorable(databases: list[DumpedDatabase], embedded_major: int) -> None:
    """Raise Unsupported if the embedded server cannot take these databases."""
    for dumped in databases:
        if dumped.has_timescale or dumped.major_version > embedded_major:
            need = "TimescaleDB" if dumped.has_timescale else f"PostgreSQL {dumped.major_version}"
            hint = (
                "Restore into an empty database with `tiering recover --to TIME --into postgresql=URL` "
                "(docs/runbooks/managed-postgresql.md)."
            )
            raise errors.Unsupported(
                "rebuild",
                "PostgreSQL",
                f"the database {dumped.name} needs {need}, which the embedded server does not provide",
                hint,
            )


def choose_names(databases: list[DumpedDatabase]) -> dict[str, str]:
    """Choose names for the restored databases: their original names, unless one is reserved or unusable in a URL."""
    names = [dumped.name for dumped in databases]
    if not all(map(_USABLE_NAME.fullmatch, names)):
        names = list(DATABASES[: len(names)])
    return {"hot_pg": names[0], "warm_pg": names[-1]}


def restore_databases(stack: Stack, backups: StoreBackups, plan: RebuildPlan, request: RestoreRequest) -> str:
    """Recreate the databases on the embedded server, restore the dump into them, and return a summary.

    Anything that an interrupted run had restored is replaced.
    """
    names = dict.fromkeys((plan.names["hot_pg"], plan.names["warm_pg"]))
    for name, dumped in zip(names, read_databases(backups, plan.target), strict=True):
        recreate_database(SecretStr(stack.postgres.url("postgres")), name, dumped)
    return backups.restore(replace(request, into=stack.postgres.url(",".join(names)))).contents
