"""An upgrade by itself never moves or deletes a row of an idle table, whose policy chooses no age rule."""

import pytest

from flows.lifecycle import expire, hot_to_warm, warm_to_cold
from flows.sweep import sweep
from tests.suites.hints.following import TwinTable, remedies_of
from tests.suites.upgrade.releases import check_out, python_of
from tests.support.setups.installation import NOW

pytestmark = pytest.mark.slow

IDLE = "UPDATE t SET at = at - interval '3 years';"
"""The newest row is then from June 2023, three years before `NOW`."""


class ReleasedTable(TwinTable):
    """Runs the commands of `release`, until that is None."""

    release = None

    def tiering(self, *words):
        if self.release is None:
            return super().tiering(*words)
        return self.run_build(check_out(self.release), *words, python=python_of(self.release))

    def tiers(self):
        return [unit["tier"] for unit in self.ok("explain", "t", "--at", NOW, "--json").json["units"]]

    def run_flows(self):
        with self.entered():
            for flow in (hot_to_warm, warm_to_cold, expire, sweep):
                assert flow(at=NOW, return_state=True).is_completed(), flow.name

    def age_alerts(self):
        remarks = self.tiering("doctor", "--json").json["remarks"]
        return [remark["text"] for remark in remarks if remark["topic"] == "AgeRuleMissing"]


def install_release(release, settings, directory, retention):
    class Installed(ReleasedTable):
        pass

    Installed.release = release
    site = Installed.create(settings, directory, ("retention: 10y", f"retention: {retention}"), change=IDLE)
    site.move("t", "hot-to-warm", "warm-to-cold", "expire")
    assert site.tiers() == ["cold", "warm", "hot"]
    site.release = None
    return site


@pytest.mark.parametrize(
    ("release", "retention", "final_tier"), [("ddb38ccc", "2y", "expired"), ("e029a591b", "never", "cold")]
)
def test_the_rows_wait_until_the_owner_adds_the_line_that_the_alert_names(
    prefect, fresh_settings, tmp_path, release, retention, final_tier
):
    site = install_release(release, fresh_settings, tmp_path, retention)
    site.run_flows()
    site.ok("install")
    site.run_flows()
    site.ok("run", "--yes", "--at", NOW)
    assert site.tiers() == ["cold", "warm", "hot"]
    site.assert_same_answer("t")
    assert site.tiering("health").code == 3
    assert site.age_alerts()
    to_expire, to_keep = remedies_of(site, "age_from").split("`")[1::2]

    site.set_policy(("shop: {", f"{to_keep}\nshop: {{"))
    site.run_flows()
    assert (site.tiers(), site.age_alerts()) == (["cold", "warm", "hot"], [])

    site.set_policy()
    site.both("INSERT INTO t VALUES (99, now(), 0, 'u')")
    assert not site.age_alerts(), "the two rules agree while the application writes"
    site.both("DELETE FROM t WHERE id = 99")

    site.set_policy(("shop: {", f"{to_expire}\nshop: {{"))
    assert not site.age_alerts()
    site.run_flows()
    assert site.tiers() == [final_tier] * 3
    if final_tier == "expired":
        site.twin("DELETE FROM t")
    site.assert_same_answer("t")


def test_the_retired_key_defaults_counts_as_a_choice(prefect, fresh_settings, tmp_path):
    site = install_release("e029a591b", fresh_settings, tmp_path, "2y")
    site.set_policy(("shop: {", "defaults: 0.9\nshop: {"))
    site.run_flows()
    assert (site.tiers(), site.age_alerts()) == (["expired"] * 3, [])
