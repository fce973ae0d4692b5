"""Carry out `tiering erase`: erase from the databases and S3, and then from the Python client's local files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from tiering import errors
from tiering.access import erase_from_files
from tiering.context import backup_retention_days
from tiering.erasure.api import erase_people
from tiering.erasure.plan import DataSubject
from tiering.settings import load_settings
from tiering.stores.opening import Stores


def run_erasure_request(
    stores: Stores,
    people: Sequence[DataSubject],
    reason: str,
    actor: str,
    now: datetime,
    warn: Callable[[str], None],
    *,
    except_locked: bool,
    scan_rate: float,
) -> list[dict[str, Any]]:
    """Erase people from all storage, including the Python client's files on this host, and return the certificates.

    The errors are the same as for `erase_people`.
    """
    backup_days = backup_retention_days(Path(stores.policies.file))
    certificates = erase_people(
        stores, people, reason, actor, now, except_locked=except_locked, backup_days=backup_days, scan_rate=scan_rate
    )

    # On other hosts, the clients erase from their own files.
    try:
        erase_from_files(load_settings().journal_dir, stores.policies, *(person.name for person in people))
    except errors.StoreUnavailable as exc:
        warn(
            "The person was not yet erased from the rows that the Python client has rejected. The next client "
            f"will do that. {exc}"
        )
    return certificates
