"""The key `test_restore`, and the deployments that follow from it."""

import pytest

from tiering.errors import PolicyError
from tiering.policy.deployments import derive_deployments
from tiering.policy.parser import parse_policies

POLICY = """\
shop: {hot_to_warm: 1mo, retention: 10y}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, log: continuous, test_restore: %s, retention: %s}
"""


def deployments_of(schedule, retention="{full: 14d, log: 7d}"):
    text = POLICY % (schedule, retention)
    deployments = derive_deployments(text, "policies.yaml", parse_policies(text, "policies.yaml"))
    return {deployment.full_name: deployment for deployment in deployments}


@pytest.mark.parametrize(
    ("schedule", "cron"),
    [("weekly sat 06:05 UTC", "5 6 * * 6"), ("daily 23:00 UTC", "0 23 * * *"), ("every 12h", "0 */12 * * *")],
)
def test_a_schedule_moves_the_test_restores_to_their_own_deployment(schedule, cron):
    deployments = deployments_of(schedule)
    assert [item.cron for item in deployments["test-restore/postgresql"].schedules] == [cron]
    assert not deployments["backup/postgresql-full"].parameters["proof"]


def test_every_backup_needs_no_deployment():
    deployments = deployments_of("every backup")
    assert "test-restore/postgresql" not in deployments
    assert deployments["backup/postgresql-full"].parameters["proof"]


@pytest.mark.parametrize("schedule", ["off", "null", "weekly", "weekly sat 06:00", "daily 06:00", "[]"])
def test_another_value_is_refused(schedule):
    with pytest.raises(PolicyError, match="test_restore"):
        deployments_of(schedule)


@pytest.mark.parametrize(("retention", "needed"), [("{full: 13d, log: 1d}", "14d"), ("30d", "37d")])
def test_a_retention_that_proven_backups_would_outlive_is_refused(retention, needed):
    with pytest.raises(PolicyError, match=needed):
        deployments_of("weekly sat 06:00 UTC", retention)
    assert deployments_of("daily 06:00 UTC", retention)
    assert deployments_of("weekly sat 06:00 UTC, method: pgbackrest, stanza: shop", retention)
