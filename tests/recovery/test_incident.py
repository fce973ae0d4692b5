"""A drill's verdict is about its incident: later backups do not help, and a failed report cannot be made to pass."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.setups.rented_postgres import POLICY, RentedShop, rented_server
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

LAKE_POLICY = POLICY.replace("postgresql_primary, shop_api, archival_data", "archival_data")


@pytest.fixture(scope="module")
def server():
    with rented_server() as running:
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    shop = RentedShop.create(server, fresh_settings, tmp_path)
    shop.set("scratch_pg_url", server.url("postgres"))
    shop.write_policy(LAKE_POLICY)
    shop.ok("install")
    return shop


def back_up(shop):
    """Back up the lake and then PostgreSQL, and return when that began."""
    [lake] = shop.ok("backup", "lake", "--no-prove", "--json").json["backups"]
    shop.back_up("--no-prove")
    return datetime.fromisoformat(lake["began_at"])


def test_backups_from_after_the_incident_do_not_lower_the_rpo(shop):
    backed_up_at = back_up(shop)
    incident_at = datetime.now(UTC) + timedelta(seconds=1)
    wait_until(lambda: datetime.now(UTC) > incident_at, "the incident")
    back_up(shop)
    report = shop.ok("drill", "--at", incident_at, "--json").json
    assert report["measured"][0]["rpo"] == (incident_at - backed_up_at).total_seconds()


def test_an_incident_before_the_first_backup_fails_and_its_evidence_cannot_be_improved(shop):
    incident_at = datetime.now(UTC)
    back_up(shop)
    file = shop.directory / "drill.json"
    assert (
        "missing_backup" in shop.tiering("drill", "--at", incident_at, "--evidence", file, "--json").json["failed_by"]
    )
    assert shop.ok("evidence", "verify", file, "--json").json["document"]["incident_at"] == incident_at.isoformat()
    file.write_text(file.read_text().replace('"passed": false', '"passed": true'))
    assert shop.tiering("evidence", "verify", file).code == 3


def test_an_incident_in_the_future_is_refused(shop):
    back_up(shop)
    assert "in the future" in shop.tiering("drill", "--at", datetime.now(UTC) + timedelta(hours=1), "--json").out


def test_a_recovery_that_takes_longer_than_the_rto_fails(shop):
    shop.write_policy(LAKE_POLICY.replace("rto: 1h", "rto: 61s"))  # of which the detection takes 60
    back_up(shop)
    incident_at = datetime.now(UTC) + timedelta(seconds=1)
    wait_until(lambda: datetime.now(UTC) > incident_at + timedelta(seconds=1), "a late start")
    assert shop.tiering("drill", "--at", incident_at, "--json").json["failed_by"] == ["rto_missed"]
