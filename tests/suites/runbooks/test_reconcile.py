"""The runbooks for reconciling the stores and for a damaged lake object."""

import pytest

from tests.suites.runbooks.pages import follows
from tests.support import undone
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.table_dataset import own_policies
from tiering.monitor.data import collect_damage
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.stores.opening import open_stores

pytestmark = pytest.mark.slow


@follows("reconcile", "Diagnosis", "Resolution", "Verification")
def test_ledger_that_was_restored_by_other_tools_is_reconciled(site, shell):
    site.add_articles(NOW, 10)
    site.add_articles(days_ago(400), 20)
    with undone.in_postgres(site):
        site.move("news", "hot-to-warm", "warm-to-cold")
    assert "reconcile" in site.tiering("run", "hot-to-warm", "--dataset", "news").err

    [planned] = shell.follow("reconcile", "Diagnosis")
    assert "news" in planned.out
    shell.follow("reconcile", "Resolution")

    _, audit = shell.follow("reconcile", "Verification")
    assert "news" in audit.out
    assert site.count("news") == 30


@follows("reconcile", "Lost rows")
def test_rows_that_are_in_no_store_are_written_off(site, shell):
    site.add_bars(NOW, 10)
    site.add_bars(days_ago(900), 10)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.sweep_at_once()
    for key in site.lake_keys():
        site.destroy_object(key)
    shell.follow("reconcile", "Resolution", codes={"reconcile": 3})

    shell.follow("reconcile", "Lost rows", codes={"--accept-loss": 3})

    shell.follow("reconcile", "Verification")
    assert site.count("market_bars") == 10


@follows("damaged-object", "Diagnosis", "Resolution")
def test_damaged_object_fires_an_alert_and_is_repaired(site, shell, fresh_settings):
    def alerts():
        with open_stores(fresh_settings, own_policies()) as stores:
            return firing_keys(evaluate_rules({}, collect_damage(stores).values, 0))

    site.add_bars(NOW, 10)
    site.add_bars(days_ago(900), 10)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    site.sweep_at_once()
    site.ok("backup", "lake", "--no-prove")
    assert alerts() == []
    site.destroy_object(*site.lake_keys())
    site.sweep_at_once()
    assert alerts() == [("LakeObjectDamaged", "market_bars")]

    [found] = shell.follow("damaged-object", "Diagnosis", codes={"scrub": 3})
    assert "vault" in found.out
    shell.follow("damaged-object", "Resolution")

    assert alerts() == [("LakeObjectRepaired", "market_bars")]
    assert site.count("market_bars") == 20
