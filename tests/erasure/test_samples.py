"""An erasure removes the sample rows of stored validation results, also after a restore."""

import json

import pytest

from tests.erasure.sites import install_activity
from tests.support import undone
from tests.support.people import OTHER, PERSON, add_activity, erase
from tests.support.setups.installation import NOW, days_ago
from tiering.context import open_current_stores, reuse_stores
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.steps import run_step

DAY = days_ago(40)
UNIT, BARS = (f"{name}/{DAY:%Y-%m-%d}" for name in ("user_activity", "market_bars"))


@pytest.fixture
@reuse_stores()
def site(request, fresh_settings, tmp_path):
    """A unit of personal data that is quarantined for the rows of both users. A parameter names more datasets."""
    site = install_activity(fresh_settings, tmp_path, *getattr(request, "param", ()))
    for at in (NOW, DAY):
        add_activity(site, at, each=1)
    site.sql("UPDATE hot.user_activity SET action = '' WHERE ts = %s", (DAY,))
    assert site.tiering("run", "hot-to-warm", "--dataset", "user_activity", "--at", NOW).code == 3
    assert PERSON in shown(site)
    return site


def shown(site, unit=UNIT):
    return site.ok("results", "show", unit).out


def traces(site):
    return [hit["place"] for hit in site.tiering("erase", "--user", PERSON, "--verify", "--json").json["hits"]]


@pytest.mark.parametrize("site", [["market_bars"]], indirect=True, ids=["with bars"])
@reuse_stores()
def test_samples_are_found_erased_and_certified(site):
    for at in (NOW, DAY):
        site.add_bars(at, 1)
    site.sql("UPDATE hot.market_bars SET volume = -4711")
    assert site.tiering("run", "hot-to-warm", "--dataset", "market_bars", "--at", NOW).code == 3
    assert "tiering.validation_sample" in traces(site)

    certificate = erase(site).json

    assert (certificate["complete"], traces(site)) == (True, [])
    assert "the samples of 1 validation result" in certificate["text"]
    assert PERSON not in shown(site)
    assert '"unexpected_count": 2' in shown(site)
    assert "-4711" in shown(site, BARS)
    site.ok("release", UNIT)
    assert site.tiering("run", "hot-to-warm", "--dataset", "user_activity", "--at", NOW).code == 3
    site.ok("reconcile")
    assert (PERSON in shown(site), OTHER in shown(site)) == (False, True)


@pytest.mark.slow
@pytest.mark.parametrize("has_rows", [True, False])
def test_restored_samples_are_erased_again(site, has_rows):
    if not has_rows:
        ((table,),) = site.sql("SELECT source FROM tiering.move WHERE state = 'QUARANTINED'")
        site.sql(
            f"""ALTER TABLE {table} DISABLE TRIGGER sealed_rows; DELETE FROM {table} WHERE user_id = %(who)s;
                ALTER TABLE {table} ENABLE TRIGGER sealed_rows;
                DELETE FROM hot.user_activity WHERE user_id = %(who)s""",
            {"who": PERSON},
        )
    with undone.in_postgres(site):
        assert erase(site).code == 0
    assert PERSON in shown(site)
    site.tiering("reconcile", "--dry-run")
    assert PERSON in shown(site)

    site.ok("reconcile")

    assert traces(site) == []


@pytest.mark.slow
def test_the_report_for_an_artifact_has_no_personal_rows(site):
    site.ok("release", UNIT)
    reports = []
    with site.entered(), open_current_stores() as stores:
        plan = lifecycle.plan_dataset(stores, lifecycle.require_dataset(stores, "user_activity"), NOW, None)
        run_step(stores, MoveStep.CHECK, lifecycle.begin_moves(stores, plan), NOW, "test", reports.append)
    assert [report.passed for report in reports] == [False]
    assert PERSON not in repr(reports)


@pytest.mark.slow
def test_observed_values_and_errors_do_not_reach_the_audit_trail(site):
    query = "SELECT * FROM {batch} WHERE user_id::integer > 0"
    expectations = [
        {"type": "expect_column_most_common_value_to_be_in_set", "kwargs": {"column": "user_id", "value_set": ["a"]}},
        {"type": "unexpected_rows_expectation", "kwargs": {"unexpected_rows_query": query}},
    ]
    (site.directory / "deployments" / "own.json").write_text(json.dumps({"name": "own", "expectations": expectations}))
    site.edit_policy("suite: user_activity", "suite: own.json")
    site.ok("release", UNIT)
    ran = site.tiering("run", "hot-to-warm", "--dataset", "user_activity", "--at", NOW)
    assert (ran.code, PERSON in ran.out + ran.err) == (3, False)
    assert all(PERSON in str(result) for result in json.loads(shown(site))["results"][-2:])

    assert erase(site).json["complete"]
