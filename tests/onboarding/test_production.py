"""`init --backups`, `grants` and `install` take the steps on the way to production."""

import json
import shutil

import pytest

from tests.cli.new_project import POLICY
from tests.monitor.watched import watched_project
from tiering.model.servers import PostgresFacts
from tiering.onboarding.plan.production import draft_backups
from tiering.policy.backups import parse_strategy
from tiering.policy.deployments import derive_deployments
from tiering.policy.parser import parse_policies

CLICKS = "  clicks: {class: history, collection: clicks, time_column: at, key: [_id], unit: 1d}\n"


@pytest.fixture
def project(fresh_settings, tmp_path):
    (tmp_path / "shop").mkdir()
    with watched_project(fresh_settings, tmp_path / "shop") as watched:
        watched.add_settings(BACKUP_DIR=tmp_path / "vault")
        yield watched


@pytest.mark.parametrize("has_mongo", [False, True])
@pytest.mark.parametrize(
    ("facts", "has_wal"),
    [
        (PostgresFacts(180000, may_replicate=False), True),
        (PostgresFacts(180000, may_replicate=False, provider="Amazon RDS"), False),
        (PostgresFacts(140000), False),
    ],
)
def test_the_draft_archives_the_wal_where_a_grant_is_enough_and_has_a_scheduled_drill(facts, has_wal, has_mongo):
    text = POLICY.format(ages="{warm_to_cold: 1mo, retention: never}", unit="1mo") + (CLICKS if has_mongo else "")
    text += "\n".join(draft_backups(facts, has_mongo=has_mongo).values())
    assert bool(parse_strategy(text, "draft").streamed) == has_wal
    [drill] = [
        job for job in derive_deployments(text, "draft", parse_policies(text, "draft")) if job.flow == "dr-drill"
    ]
    assert not drill.obstacle


@pytest.mark.slow
def test_backups_are_added_once_and_install_sets_them_up_only_before_the_first(project, tmp_path):
    project.write_policy(more="# my comment\n")
    before = project.policy.read_text()
    assert json.loads(project.tiering("init", "--backups", "--json").stdout)["added"]
    drafted = project.policy.read_text()
    assert drafted.startswith(before)
    assert json.loads(project.tiering("init", "--backups", "--json").stdout)["added"] == []
    assert project.policy.read_text() == drafted
    assert json.loads(project.tiering("policies", "lint", "--json").stdout)["findings"] == []

    assert "Saved a new TIERING_BACKUP_KEY" in project.tiering("install").stderr
    project.tiering("backup", "lake")

    shutil.rmtree(tmp_path / "vault")
    (tmp_path / "vault").mkdir()  # the mount point of a disk that is missing
    project.tiering("install", code=None)
    assert list((tmp_path / "vault").iterdir()) == []


@pytest.mark.slow
def test_the_grants_are_enough_for_a_role_that_only_owns_its_tables(project):
    project.write_policy()
    project.policy.write_text(project.policy.read_text().replace("unit: 1mo", "unit: 1mo, cold_rows: read"))
    project.tiering("init", "--backups")
    role = '"Shop\'s owner"'
    project.sql(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'; ALTER TABLE orders OWNER TO {role}")
    try:
        project.sql(f"ALTER TABLE items OWNER TO {role}")
        project.add_settings(HOT_PG_URL=f"postgresql://Shop%27s%20owner:secret@{project.url.rpartition('@')[2]}")
        project.sql(project.tiering("grants").stdout)
        project.tiering("install")
        remarks = json.loads(project.tiering("doctor", "--json", code=None).stdout)["remarks"]
        assert [remark for remark in remarks if "GRANT" in remark["remedy"] or "REPLICATION" in remark["remedy"]] == []
    finally:
        project.sql(f"DROP OWNED BY {role} CASCADE; DROP ROLE {role}")
