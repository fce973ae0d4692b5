"""Make a system ready for a platform's histories, so that whoever brings them needs no other command before."""

from __future__ import annotations

from collections.abc import Iterable

from tiering.ingest.platform.plan.routes import DATASETS
from tiering.lifecycle import install
from tiering.lifecycle.survey import dataset_named
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import execute


def make_ready(stores: Stores, scripts: tuple[str, str, str], datasets: Iterable[str] = DATASETS) -> None:
    """Create what a platform's datasets need by the scripts of schemas, ledger and tables; what is there stays."""
    rooms, ledger, tables = scripts
    install.install_schemas(stores, rooms, ledger)
    with stores.hot.transaction("install", "application tables") as connection:
        execute(connection, tables)
    for name in datasets:
        install.install_dataset(stores, dataset_named(stores, name))
