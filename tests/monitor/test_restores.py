"""What `doctor` and the monitor make of the recorded test restores."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.setups.rented_postgres import POLICY
from tiering.backup.catalogue import new_backup_id, open_catalogue
from tiering.model.backup import Backup, BackupKind, BackupState, StoreName
from tiering.model.watched import Series
from tiering.monitor.backups import collect_overdue_backups
from tiering.monitor.restores import check_restores

DAILY = POLICY.replace("postgresql: {", "postgresql: {test_restore: daily 06:00 UTC, ")


@pytest.fixture
def site(fresh_settings, tmp_path):
    (tmp_path / "policies.yaml").write_text(POLICY)
    return fresh_settings.model_copy(update={"policies": tmp_path / "policies.yaml"})


def record(site, days, *, size_bytes=10, minutes=1, suffix="", facts=None, **timing):
    """Record a backup from so many days ago. With `timing`, it has passed a test restore."""
    catalogue = open_catalogue(site)
    at = datetime.now(UTC) - timedelta(days=days)
    backup_id = new_backup_id(BackupKind.FULL, at) + suffix
    backup = Backup(backup_id, StoreName.POSTGRESQL, "main", BackupKind.FULL, None, "", at, at, "", "", (), facts or {})
    stored = catalogue.vault.put(f"{backup.prefix}data", bytes(size_bytes))
    catalogue.publish(replace(backup, objects=(stored,), ended_at=at + timedelta(minutes=minutes)))
    if timing:
        catalogue.mark_state(backup, BackupState.PROVEN, at, timing)


def topics(site):
    return [remark.topic for remark in check_restores(site)]


def test_doctor_reports_what_outgrows_the_interval_the_rto_or_half_an_hour(site):
    record(site, 9, size_bytes=1, seconds=5)
    record(site, 8, size_bytes=10_000, minutes=600)
    assert topics(site) == []
    record(site, 7, seconds=9000, restore_seconds=1800, start_seconds=600)
    assert topics(site) == ["test restores"]
    site.policies.write_text(DAILY)
    assert topics(site) == []
    record(site, 6, size_bytes=20)
    [remark] = check_restores(site)
    assert "takes 80" in remark.text
    record(site, 5, minutes=29, suffix="-logical")
    assert topics(site) == []
    record(site, 4, minutes=31, suffix="-logical")
    assert topics(site) == ["snapshot"]
    record(site, 3, facts={"left_out": ["the rows of unlogged tables"]})
    assert topics(site) == ["contents"]


def test_a_test_restore_is_overdue_after_two_of_its_intervals(site):
    def overdue():
        values = collect_overdue_backups(site, open_catalogue(site)).values
        return values.get(Series("test_restore_overdue", "postgresql/main"))

    record(site, 0)
    assert overdue() is None
    site.policies.write_text(DAILY)
    assert overdue() == 0
    record(site, 4)
    assert overdue() == 1
    record(site, 3, seconds=1)
    assert overdue() == 1
    record(site, 1.5, seconds=1)
    assert overdue() == 0
