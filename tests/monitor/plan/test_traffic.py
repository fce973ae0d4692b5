"""The monthly downloads of a policy's schedules, their prices, and the fees of the storage classes."""

from dataclasses import replace

import pytest

from tiering.errors import PolicyError
from tiering.model import Prices
from tiering.model.backup import BackupKind, SourceSizes, StoreName
from tiering.monitor.plan.downloads import DownloadEstimator, count_runs
from tiering.monitor.plan.traffic import check_traffic, download_price, price_classes, price_scrubs
from tiering.policy.backups import parse_strategy
from tiering.policy.deployments import derive_deployments
from tiering.policy.parser import parse_policies
from tiering.policy.recovery import find_objectives

GIB = 2**30
FILE = "policies.yaml"
POLICY = """
history: {warm_to_cold: 1mo, retention: 10y}
datasets:
  visits:
    {class: history, table: public.visits, time_column: at, key: [id], unit: 1mo,
     storage: {STANDARD_IA: 60d, GLACIER_IR: 70d}}
prices: {gib_month: {STANDARD: 0.023, STANDARD_IA: 0.0125, GLACIER_IR: 0.004, DEEP_ARCHIVE: 0.001}}
backup_strategy:
  postgresql: {full: daily 02:00 UTC, incremental: every 4h, retention: 30d}
  lake: {full: every 1h, retention: 30d}
  application_data: {full: every 1h, retention: 30d}
disaster_recovery:
  tiers:
    1: {components: [postgresql_primary], rto: 1h, rpo: 4h}
"""
POSTGRES = SourceSizes(StoreName.POSTGRESQL, "main", {BackupKind.FULL: 10 * GIB, BackupKind.INCREMENTAL: GIB})
LAKE = SourceSizes(StoreName.LAKE, "main", {BackupKind.FULL: 200 * GIB}, monthly_new_bytes=3 * GIB)
FILES = SourceSizes(StoreName.APPLICATION_DATA, "main", {BackupKind.FULL: GIB})


def estimator(text, *sources):
    runs = count_runs(derive_deployments(text, FILE, parse_policies(text, FILE)))
    return DownloadEstimator(runs, sources, 25, find_objectives(text, FILE).tiers)


def gibs(amount):
    return pytest.approx(amount * GIB, rel=0.001)


def remedies(text, *sources, price=0.09):
    prices = parse_policies(text, FILE).prices
    remarks = check_traffic(estimator(text, *sources), parse_strategy(text, FILE), prices, price)
    return [remark.remedy.split("`")[1] for remark in remarks]


def test_an_incremental_backup_is_restored_with_its_full_one_unless_the_backups_are_logical():
    assert estimator(POLICY).checks(POSTGRES) == gibs(30 * 10 + 180 * 11)
    assert estimator(POLICY).checks(replace(POSTGRES, is_logical=True)) == gibs(30 * 10)


@pytest.mark.parametrize("schedule", ["every 1h", "daily 04:00 UTC"])
def test_the_lake_is_reread_by_the_month(schedule):
    text = POLICY.replace("lake: {full: every 1h", f"lake: {{full: {schedule}")
    assert estimator(text).checks(LAKE) == gibs(3 + 50)


def test_drills_and_scrubs_follow_their_schedules_and_parameters():
    text = POLICY + "schedules: {dr-drill/tier-1: {cron: 0 6 * * *, parameters: {quick: true}}}"
    assert estimator(POLICY, POSTGRES, LAKE).drills() == gibs(30 / 7 * 3 * 11)
    assert estimator(text, POSTGRES, LAKE).drills() == gibs(30 * 11)
    assert estimator(POLICY).scrubs(GIB) == gibs(30)
    assert estimator(POLICY).scrubs(200 * GIB) == gibs(300)


def test_a_schedule_with_a_wrong_value_counts_for_nothing():
    text = POLICY + "schedules: {scrub/all: {cron: 0 6 * * *, parameters: {budget_gib: much}}}"
    assert estimator(text).scrubs(GIB) == 0


def test_doctor_names_only_a_line_that_is_valid_and_saves_traffic():
    assert remedies(POLICY, POSTGRES, FILES, LAKE) == ["test_restore: weekly sat 06:00 UTC"] * 2
    short_retention = POLICY.replace("4h, retention: 30d", "4h, retention: 7d")
    assert remedies(short_retention, POSTGRES) == ["test_restore: daily 06:00 UTC"]
    assert remedies(POLICY.replace("incremental: every 4h, ", ""), POSTGRES) == []
    assert remedies(POLICY, POSTGRES, price=0.001) == []


def test_doctor_does_not_advise_fewer_test_restores_to_save_cents():
    assert remedies(POLICY, replace(FILES, stored_bytes={BackupKind.FULL: 10**6})) == []


def test_only_aws_in_dollars_has_a_default_price():
    aws = "https://s3.us-east-1.amazonaws.com?sse=AES256"
    assert download_price(Prices(), "backups", aws) == 0.09
    assert download_price(Prices(currency="CNY"), "backups", aws) == 0
    assert download_price(Prices(), "backups", "http://127.0.0.1:8333") == 0
    assert download_price(Prices(download_gib=(("backups", 0),)), "backups", aws) == 0


def test_storage_classes_charge_for_reads_and_for_leaving_early():
    policies = parse_policies(POLICY, FILE)
    stored = {("visits", "STANDARD"): GIB, ("visits", "STANDARD_IA"): GIB, ("visits", "GLACIER_IR"): 100 * GIB}

    infrequent, glacier = price_classes(policies.datasets, stored, policies.prices)
    [scrubs] = price_scrubs(estimator(POLICY), policies.datasets, stored, policies.prices, 0.09)

    assert infrequent.leaving_early == pytest.approx(2 * 0.0125), "10 days are billed as 30"
    assert (glacier.read_once, glacier.minimum_days, glacier.leaving_early) == (pytest.approx(3), 90, 0)
    assert scrubs.cost == pytest.approx(30 * (2 * 0.09 + 0.01))


def test_the_policy_file_replaces_the_fees():
    text = POLICY.replace("prices: {", "prices: {retrieval_gib: {STANDARD_IA: 2}, minimum_days: {STANDARD_IA: 0}, ")
    policies = parse_policies(text, FILE)
    infrequent, _ = price_classes(policies.datasets, {("visits", "STANDARD_IA"): GIB}, policies.prices)
    assert (infrequent.read_once, infrequent.leaving_early) == (2, 0)


@pytest.mark.parametrize("value", ["0", "0.09", "{vault: 1}", "{lake: -1}"])
def test_a_malformed_download_price_is_refused(value):
    with pytest.raises(PolicyError, match="download_gib"):
        parse_policies(POLICY.replace("prices: {", f"prices: {{download_gib: {value}, "), FILE)
