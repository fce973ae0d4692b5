"""The shipped policy with only the datasets that a test uses, because install, sweep and fsck visit each one."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from tests.support.setups.few_datasets import FewDatasets, without_mongo
from tests.support.setups.table_dataset import InstalledTable, own_policies
from tiering.lifecycle import install
from tiering.model import Form
from tiering.stores.opening import open_stores

ONE = "one database"
TWO = "two databases"


def on(*layouts):
    """Run a test with its `world` in each of these layouts. Without this mark, it has one database."""
    return pytest.mark.parametrize("world", layouts, indirect=True)


def only(policies, *names):
    return replace(policies, datasets=tuple(map(policies.dataset, names)))


@contextmanager
def connect_bars(settings, policies=None):
    """Open the stores of `market_bars`, and install nothing."""
    settings = without_mongo(settings)
    with open_stores(settings, only(policies or own_policies(), "market_bars")) as stores:
        yield InstalledTable(stores, stores.policies.dataset("market_bars"), settings=settings)


@contextmanager
def open_bars(settings, policies=None):
    """Open the stores, and install `market_bars`."""
    with connect_bars(settings, policies) as world:
        install.install_tables(world.stores)
        install.install_dataset(world.stores, world.dataset)
        yield world


@contextmanager
def prepared_bars(request, prepare=lambda world: None):
    """Give a fixture the bars as `prepare` leaves them. A module can have only one such fixture."""
    if getattr(request, "param", ONE) == TWO:
        with open_bars(request.getfixturevalue("fresh_two_database_settings")) as world:
            prepare(world)
            yield world
        return
    saved_stores = request.getfixturevalue("saved_stores")

    def install_and_prepare():
        with open_bars(saved_stores.settings) as world:
            prepare(world)

    saved_stores.reset(install_and_prepare)
    with connect_bars(saved_stores.settings) as world:
        yield world


class SmallInstallation(FewDatasets):
    """It has the named datasets, by default `market_bars`, and MongoDB only if they need it."""

    datasets = ("market_bars",)

    @classmethod
    def configured(cls, settings, directory, *datasets):
        datasets = datasets or cls.datasets
        if all(own_policies().dataset(name).form is Form.TABLE for name in datasets):
            settings = without_mongo(settings)
        return super().configured(settings, directory, *datasets)

    @classmethod
    def prepared(cls, saved_stores, directory, *datasets, prepare=lambda site: None):
        """Return the installation as `prepare` leaves it. A module can have only one such state."""
        site = cls.configured(saved_stores.settings, directory, *datasets)

        def install_and_prepare():
            site.ok("install")
            prepare(site)

        saved_stores.reset(install_and_prepare)
        return site
