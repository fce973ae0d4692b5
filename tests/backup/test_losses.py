"""A source that loses most of its content raises an alert and keeps its last good backup. Moves do neither."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.hints.following import printed_command
from tests.support.setups.installation import Installation, days_ago
from tiering.backup import BackupSteps, api
from tiering.embedded import Stack
from tiering.model.backup import BackupKind, StoreName
from tiering.monitor import backups as monitor
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys

FILES = StoreName.APPLICATION_DATA


def alerts(site):
    with site.entered():
        return firing_keys(evaluate_rules({}, monitor.collect_backups(*api.open_configured_catalogue()).values, 0))


def alerts_after_backup(site, store):
    site.ok("backup", store, "--no-prove")
    return alerts(site)


def test_the_last_good_backup_outlives_its_retention_until_the_loss_is_accepted(fresh_settings, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    site = Installation.configured(fresh_settings.model_copy(update={"app_data_dir": data}), tmp_path)
    policy = "backup_strategy:\n  application_data: {full: every 1h, retention: 1d}\n"
    (tmp_path / "deployments" / "policies.yaml").write_text(policy)
    start = datetime.now(UTC)
    with site.entered():
        settings, catalogue = api.open_configured_catalogue()
        ids = []
        for hours, file_count in ((0, 20), (1, 20), (2, 0), (20, 0), (21, 0)):
            for path in data.iterdir():
                path.unlink()
            for number in range(file_count):
                (data / str(number)).touch()
            at = start + timedelta(hours=hours)
            backup = api.take_backup(settings, catalogue, FILES, BackupKind.FULL, "main", at)
            api.backups_with(catalogue, backup).prove(backup, at)
            ids.append(backup.backup_id)

    def kept_ids():
        site.ok("backups", "retention", "--apply")
        with site.entered():
            [result] = api.apply_retention(settings, catalogue, start + timedelta(hours=30), "test", apply=False)
        return sorted(verdict.entry.backup.backup_id for verdict in result.plan.backups if verdict.is_kept)

    assert kept_ids() == [ids[1], *ids[3:]]
    assert alerts(site) == [("SourceShrank", "application_data/main")]
    assert [loss["good_backup_id"] for loss in site.ok("backups", "--json").json["losses"]] == [ids[1]]
    assert site.tiering("backups", "accept-loss", "lake").code == 1
    with site.entered():
        [caveat] = BackupSteps(settings, catalogue).list_caveats(backup)
    accept = printed_command(caveat, "accept-loss", "--source", "main")
    assert printed_command(" ".join(site.ok("backups", "retention", "--json").out.split()), "accept-loss") == accept
    site.ok(*accept)
    assert kept_ids() == ids[3:]
    assert not alerts(site)


@pytest.fixture
def own_site(fresh_settings, tmp_path, stack_directory, request):
    """An installation with its own database server, because a backup counts all the databases of one."""
    service, setting = request.param
    with Stack(stack_directory / tmp_path.name[-12:], services={service}) as stack:
        url = getattr(stack, service).url("trading")
        urls = {f"hot_{setting}_url": url, f"warm_{setting}_url": url}
        yield Installation.on(fresh_settings.model_copy(update=urls), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("own_site", [("postgres", "pg")], indirect=True)
def test_a_truncate_is_reported_as_lost_rows_but_a_first_tiering_run_is_not(own_site):
    own_site.add_bars(days_ago(2200), 5000)
    own_site.add_bars(days_ago(1), 10)
    own_site.sql("ANALYZE")
    assert not alerts_after_backup(own_site, "postgresql")
    own_site.move("market_bars", "hot-to-warm", "warm-to-cold")
    own_site.sql("VACUUM ANALYZE")
    assert not alerts_after_backup(own_site, "postgresql")
    own_site.sql("CREATE TABLE public.orders AS SELECT generate_series(1, 50000); ANALYZE public.orders")
    assert not alerts_after_backup(own_site, "postgresql")
    own_site.sql("TRUNCATE public.orders")
    assert alerts_after_backup(own_site, "postgresql") == [("SourceShrank", "postgresql/main")]


@pytest.mark.slow
@pytest.mark.parametrize("own_site", [("mongo", "mongo")], indirect=True)
def test_a_drop_is_reported_as_lost_documents_but_a_first_tiering_run_is_not(own_site):
    own_site.add_articles(days_ago(800), 1500)
    own_site.add_articles(days_ago(1), 10)
    assert not alerts_after_backup(own_site, "mongodb")
    own_site.move("news", "hot-to-warm", "warm-to-cold")
    own_site.sweep_at_once()
    assert own_site.lake_keys()
    assert not alerts_after_backup(own_site, "mongodb")
    with own_site.mongo() as database:
        database.orders.insert_many({} for _ in range(1200))  # fewer than have just moved
        assert not alerts_after_backup(own_site, "mongodb")
        database.orders.drop()
    assert alerts_after_backup(own_site, "mongodb") == [("SourceShrank", "mongodb/main")]


@pytest.mark.slow
@pytest.mark.parametrize(("own_site", "store", "dataset"), [
    (("postgres", "pg"), StoreName.POSTGRESQL, "market_bars"),
    (("mongo", "mongo"), StoreName.MONGODB, "news"),
], indirect=["own_site"])  # fmt: skip
def test_moves_and_a_sweep_during_a_backup_do_not_fail_it(own_site, store, dataset):
    add_rows = own_site.add_bars if store is StoreName.POSTGRESQL else own_site.add_articles
    add_rows(days_ago(2200 if store is StoreName.POSTGRESQL else 800), 500)
    add_rows(days_ago(1), 10)
    is_moved = []

    def move_once(*_):
        if not is_moved:
            is_moved.append(True)
            own_site.move(dataset, "hot-to-warm", "warm-to-cold")
            own_site.sweep_at_once()

    with own_site.entered():
        steps = BackupSteps(*api.open_configured_catalogue())
        backup = steps.take(store, BackupKind.FULL, "main", move_once)
        steps.prove(backup)
    assert own_site.lake_keys()
    assert steps.catalogue.entry(backup.backup_id).state == "PROVEN"


@pytest.mark.slow
def test_an_emptied_bucket_is_a_loss(site):
    location = {"Bucket": site.setting("files_bucket"), "Key": "report"}
    site.s3().put_object(**location, Body=bytes(2_000_000))
    assert not alerts_after_backup(site, "lake")
    site.s3().delete_object(**location)
    assert alerts_after_backup(site, "lake") == [("SourceShrank", "lake/main")]
