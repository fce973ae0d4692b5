"""Open a restored backup (a "side copy") as a `Stores` object, reusing a kept copy if there is one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import datetime

from tiering.model.backup import StoreName
from tiering.recovery import open_restored_stores, site_of
from tiering.repair.keeper import borrow_kept_copy
from tiering.repair.restore import restore_stores
from tiering.settings import load_settings, read_policies
from tiering.stores.opening import Stores


@contextmanager
def open_side_copy(
    stores: Stores, names: Sequence[StoreName], at: datetime, keep_hours: float | None
) -> Iterator[tuple[Stores, datetime]]:
    """Yield connections to a backup restored as of `at`, and the time that its first database has reached.

    The temporary servers are removed on exit, unless `keep_hours` keeps them. The Parquet files on S3 are not restored:
    they never change, and the cleanup job keeps replaced files for as long as backups can be restored.

    Raises:
        NotFound: No backup reaches that time.
    """
    settings = load_settings()
    with ExitStack() as cleanup:
        copies = cleanup.enter_context(borrow_kept_copy(settings, names, at, keep_hours))
        copies = copies or cleanup.enter_context(restore_stores(names, at))
        at = copies[0].at
        site = site_of(settings, read_policies(settings.policies))
        side = cleanup.enter_context(open_restored_stores(site, copies))
        yield replace(side, policies=stores.policies, objects=stores.objects, scratch_dir=stores.scratch_dir), at
