"""Check for `tiering doctor` that a server's backup could start, by running the backup's own precondition checks."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from pydantic import SecretStr

from tiering import errors
from tiering.backup import open_catalogue, require_preconditions
from tiering.context import load_policies
from tiering.model.backup import StoreName
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.settings import Settings
from tiering.stores.opening import open_stores
from tiering.stores.owner.plan import VAULT


def with_backup_trial(
    remarks: Sequence[DoctorRemark], settings: Settings, store: StoreName, source: str, url: SecretStr
) -> list[DoctorRemark]:
    """Test the preconditions of a server's backup, and return `remarks` updated with the result.

    An "ok" remark about backups is kept only if the preconditions were tested and hold.
    """
    without_ok = [remark for remark in remarks if (remark.topic, remark.verdict) != ("backups", DoctorVerdict.OK)]
    failed_topics = {remark.topic for remark in remarks if remark.verdict is DoctorVerdict.PROBLEM}
    if failed_topics & {"answer", "version", "backups"}:
        return without_ok
    if failure := _try_backup(settings, store, source, url):
        return [*without_ok, failure]
    return list(remarks)


def _try_backup(settings: Settings, store: StoreName, source: str, url: SecretStr) -> DoctorRemark | None:
    remark = partial(DoctorRemark, f"{store}/{source}", "backups")
    try:
        catalogue = open_catalogue(settings)
        catalogue.list_backups(store, source)
    except errors.TieringError as exc:
        # A machine that only moves or reads data needs no key. The backup location has a check of its own.
        return remark(
            DoctorVerdict.NOT_CHECKED, f"no backup can be taken from this machine: {exc.subject}: {exc.cause}", exc.hint
        )
    if cause := _find_owner_refusal(settings):
        return remark(DoctorVerdict.NOT_CHECKED, f"no backup can be taken from this machine: {cause}")
    try:
        require_preconditions(settings, catalogue.vault, store, source, url)
    except errors.TransientError as exc:
        return remark(DoctorVerdict.NOT_CHECKED, f"a trial backup could not begin now: {exc.cause}", exc.hint)
    except errors.TieringError as exc:
        return remark(DoctorVerdict.PROBLEM, exc.cause, exc.hint)
    return None


def _find_owner_refusal(settings: Settings) -> str:
    """Return why this database is not allowed to write to the backup repository, or "" if it is allowed.

    Only the database that owns the repository may write to it. Errors are ignored, because a separate check reports if
    Tiering's metadata is unreachable.
    """
    with (
        suppress(errors.TieringError),
        open_stores(settings, load_policies(settings.policies), migrates=False) as stores,
    ):
        if refusal := stores.ownership.survey([VAULT]).refusal:
            return refusal.cause
    return ""
