"""Check for `tiering doctor` that the configured PostgreSQL database owns the systems that Tiering writes to.

Each bucket and MongoDB database records its owner, so that a copy of the PostgreSQL database cannot change production
data.

This module also finds rows whose only copy is on the embedded S3 server. `make clean` runs that search before it
deletes the embedded servers' data.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from pydantic import SecretStr

from tiering import errors
from tiering.backup import shared_disk_warning
from tiering.backup.api import backed_up_stores
from tiering.context import load_policies
from tiering.embedded import PORT_NAMES, StackState
from tiering.model import Form, Tier
from tiering.model.backup import StoreName
from tiering.model.buckets import is_directory
from tiering.model.text import plural
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.settings import Settings, load_settings
from tiering.stores.opening import Stores, open_stores
from tiering.stores.owner.guard import OwnerSurvey
from tiering.stores.owner.plan import GUIDE, LAKE, RefusalKind

_KEEP_LAKE_HINT = "Back up that directory, or move it to a bucket with `tiering lake move s3://BUCKET/PREFIX`."
_KEEP_FOLDER_HINT = (
    f"Do not delete that folder. Bring the rows back with `tiering untier DATASET`, or move the lake ({GUIDE})."
)


def check_owner(stores: Stores) -> Iterator[DoctorRemark]:
    """Report whether this PostgreSQL database owns the configured buckets and databases, and so may write to them."""
    survey = stores.ownership.survey(stores.ownership.holders)
    if refusal := survey.refusal:
        is_expected = refusal.kind is RefusalKind.STANDBY
        yield DoctorRemark(
            "ledger", "owner", DoctorVerdict.OK if is_expected else DoctorVerdict.PROBLEM, refusal.cause, refusal.hint
        )
    elif survey.claim and (reason := describe_uncompared(stores, survey)):
        yield DoctorRemark("ledger", "owner", DoctorVerdict.NOT_CHECKED, reason)
    elif survey.claim:
        yield DoctorRemark(
            "ledger", "owner", DoctorVerdict.OK, f"installation {survey.claim.installation_id} owns its stores"
        )


def describe_uncompared(stores: Stores, survey: OwnerSurvey) -> str:
    """Return why some databases or buckets cannot be compared with Tiering's metadata, or "" if all can."""
    if survey.refusal and survey.refusal.kind is RefusalKind.STANDBY:
        return "the stores of a standby lag by different amounts"
    unread = stores.ownership.holders.keys() - {store.name for store in survey.stores}
    try:
        stores.objects.require_bucket()  # the survey takes a missing bucket for an empty one
    except errors.TieringError:
        unread.add(LAKE)
    return f"these stores could not be read: {', '.join(sorted(unread))}" if unread else ""


def check_only_copy(settings: Settings, stores: Stores, stack_dir: Path) -> Iterator[DoctorRemark]:
    """Warn about rows from an external database whose only copy is in the embedded S3 server's directory.

    The same goes for any rows in a lake that is a directory. There is no warning if the Parquet files are backed up
    elsewhere.
    """
    if is_directory(settings.lake_bucket):
        forms = {Form.TABLE, Form.DOCUMENTS}
        place = Path(settings.lake_bucket)
        hint = _KEEP_LAKE_HINT
    else:
        forms = _external_forms(settings, stack_dir)
        place = stack_dir.resolve()
        hint = _KEEP_FOLDER_HINT
    if not forms:
        return
    if (
        StoreName.LAKE in backed_up_stores(settings)
        and settings.backup_key
        and not shared_disk_warning(settings, stack_dir)
    ):
        return
    for dataset in stores.policies.datasets:
        with suppress(errors.NotFound):  # nothing is installed
            units = stores.ledger.units(dataset.name, fingerprints=False) if dataset.form in forms else ()
            if row_count := sum(unit.row_count for unit in units if unit.tier is Tier.COLD):
                text = f"the only copy of {plural(row_count, 'cold row')} of {dataset.name} is in {place}"
                yield DoctorRemark(dataset.name, "only copy", DoctorVerdict.LIMIT, text, hint)


def _external_forms(settings: Settings, stack_dir: Path) -> set[Form]:
    """Return the kinds of dataset (tables, documents) whose database is external while S3 is embedded."""
    state = StackState(stack_dir)

    def is_embedded(url: SecretStr, service: str) -> bool:
        port = state.known_port(PORT_NAMES.get(service, service))
        return bool(port and f"127.0.0.1:{port}/" in f"{url.get_secret_value()}/")

    if not is_embedded(SecretStr(settings.s3_url), "s3"):
        return set()
    servers = {Form.TABLE: (settings.hot_pg_url, "postgres"), Form.DOCUMENTS: (settings.hot_mongo_url, "mongo")}
    return {form for form, (url, service) in servers.items() if url and not is_embedded(url, service)}


def find_reasons_to_keep(stack_dir: Path) -> list[str]:
    """List the reasons why deleting the embedded servers' data directory could lose rows that were moved.

    If Tiering's metadata cannot be read, the mere possibility that rows came from an external server counts as a
    reason.
    """
    try:
        settings = load_settings()
        if not _external_forms(settings, stack_dir):
            return []
        with open_stores(settings, load_policies(settings.policies), migrates=False) as stores:
            return [remark.text for remark in check_only_copy(settings, stores, stack_dir)]
    except errors.TieringError as exc:
        if (stack_dir / "s3").exists():
            return [
                (
                    f"{stack_dir} may contain rows that were moved from your own database, and Tiering's records are "
                    f"unreadable: {exc.cause}"
                )
            ]
        return []


if __name__ == "__main__":
    if reasons := find_reasons_to_keep(Path(".stack")):
        sys.exit(f"Nothing was deleted: {'; '.join(reasons)}. {_KEEP_FOLDER_HINT} FORCE=1 deletes it anyway.")
