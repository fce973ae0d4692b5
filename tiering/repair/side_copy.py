"""Restore stores to scratch servers, and open them like production's."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import datetime

from tiering.backup import sources_of
from tiering.backup.api import backups_of, open_configured_catalogue
from tiering.model.backup import StoreName
from tiering.recovery import open_restored_stores, site_of
from tiering.settings import read_policies
from tiering.stores.opening import Stores


@contextmanager
def open_side_copy(stores: Stores, names: Sequence[StoreName], at: datetime) -> Iterator[tuple[Stores, datetime]]:
    """Yield the restored stores, and the time that the first has reached. They are removed on exit.

    The lake is not restored: its objects never change, and the sweep keeps superseded ones for the restore window.

    Raises:
        NotFound: no backup reaches that time.
    """
    settings, catalogue = open_configured_catalogue()
    with ExitStack() as cleanup:
        copies = []
        for name in names:
            for source in sources_of(settings, name):
                backups = backups_of(catalogue, name, source, settings.scratch_dir)
                copies.append(cleanup.enter_context(backups.restore_to_scratch(at)))
            at = copies[0].at  # a dump is older than requested, and the ledger has to describe that state
        site = site_of(settings, read_policies(settings.policies))
        side = cleanup.enter_context(open_restored_stores(site, copies))
        yield replace(side, policies=stores.policies, objects=stores.objects, scratch_dir=stores.scratch_dir), at
