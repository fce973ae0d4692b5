"""After each scheduled expiry of a drawn history, a dataset with a retention by tenant equals its twin."""

from random import Random

import pytest

from tests.suites.twin.tenants import TENANTS, KeylessChild, KeylessPartitions, TenantCollection, TenantFamily
from tests.support.seeds import choose_seed

DAYS = (0, 1, 2)
PLANS = ("free", "free", "pro", "enterprise", None)


@pytest.mark.slow
@pytest.mark.parametrize("form", [TenantFamily, KeylessChild, KeylessPartitions, TenantCollection])
def test_a_drawn_history_expires_what_its_twin_deletes(form, request, session_prefect, tmp_path):
    random = Random(f"{form.__name__} {choose_seed()}")
    settings = request.getfixturevalue("fresh_two_database_settings" if form is TenantFamily else "fresh_settings")
    site = form.create(settings, tmp_path)
    site.prefect = session_prefect
    for day in DAYS:
        site.write(day)
    site.move_until(1, "hot-to-warm", *random.choice([(), ("compress",)]))
    site.move_until(0, "warm-to-cold")
    site.write(random.choice(DAYS[:2]))
    assert len(site.expire(13, is_undone=True)["rows"]) == len(DAYS)

    for today in (13, 21, 23):
        site.write(random.choice(DAYS), random.sample(TENANTS, 2))
        site.set_plans(random.randint(2, 4), *random.sample(PLANS, random.randint(0, 2)))
        if random.random() < 0.6:
            site.move_until(random.choice(DAYS), random.choice(("merge", "hot-to-warm", "warm-to-cold")))
        if random.random() < 0.4:
            site.toggle_hold(random.choice(DAYS))
        if random.random() < 0.5:
            site.interrupt_expiry(today, random.randint(1, 8))
        site.expire(today)

    for day in sorted(site.held_days):
        site.toggle_hold(day)
    site.expire(23)
    assert site.sweep_at_once().code == 0
    findings = site.tiering("fsck", "--json").json["findings"]
    assert [finding for finding in findings if finding["code"] != "overdue_trash" and not finding["note"]] == []
    site.ok("untier", "orders")
    site.compare_hot()
