"""A real worker runs every deployment of each case, and the rows equal a plain twin after each."""

from dataclasses import replace

import pytest
from pydantic import SecretStr

from tests.deployments.projects import PROJECT
from tests.suites.deployed.cases import CASES, COLD_TIMES, HOT_AT, IDLE_CASE, WARM_AT, complete_policies
from tests.suites.deployed.project import deployed
from tests.suites.deployed.steps import STEPS
from tests.support.servers.prefect_server import serve
from tiering.policy.deployments import derive_deployments
from tiering.policy.parser import parse_policies

DATABASE = "prefect_deployed"


@pytest.fixture(scope="module")
def prefect_client(stack):
    """A server without its scheduler: the policies stay as they are written, and the time of day starts no run."""
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {DATABASE}")
    with serve(stack, DATABASE, PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED="false") as server:
        yield server.client


def deployments_of(case):
    policies = parse_policies(case.policy, "policies.yaml")
    return {deployment.full_name for deployment in derive_deployments(case.policy, "policies.yaml", policies)}


def test_every_complete_policy_of_the_manual_is_a_case():
    tested = {case.policy for case in CASES.values()}
    for page in (PROJECT / "README.md", *PROJECT.glob("docs/**/*.md")):
        assert set(complete_policies(page)) <= tested, f"add the policy of {page} to tests/suites/deployed/cases.py"


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_every_dataset_has_a_source_and_every_deployment_a_step(case):
    datasets = parse_policies(case.policy, "policies.yaml").datasets
    assert {dataset.name for dataset in datasets} == {source.name for source in case.sources}
    assert {name.partition("/")[0] for name in deployments_of(case)} <= STEPS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_every_deployment_does_its_work(case, prefect_client, request):
    settings = case.settings and request.getfixturevalue(case.settings)
    if case.lake == "azure":
        azurite = request.getfixturevalue("azurite")
        login = SecretStr(azurite.login)
        settings = settings.model_copy(update={"lake": azurite.address("deployed"), "azure_connection_string": login})
    with deployed(case, settings, prefect_client) as project:
        for at in filter(None, (case.expired_at, *COLD_TIMES, WARM_AT, HOT_AT)):
            project.write(at)
        names = project.deployments()
        for flow, step in STEPS.items():
            for name in names:
                if name.startswith(f"{flow}/"):
                    step(project, name)
                    project.compare_with_twin()
        assert project.completed == set(names) == deployments_of(case)
        project.ok("fsck", "--deep")
        if case.lake == "azure":
            assert any(azurite.container("deployed").list_blob_names(name_starts_with="lake/orders/"))
        if case.lake == "directory":
            assert any(project.directory.glob("* lake/lake/orders/**/*.parquet"))
            assert not any(project.directory.glob(".stack/s3/*"))


@pytest.mark.slow
def test_deployments_move_and_expire_all_rows_of_an_idle_table_by_the_calendar(prefect_client, fresh_settings):
    with deployed(IDLE_CASE, fresh_settings, prefect_client) as project:
        project.write(IDLE_CASE.expired_at)
        project.run_deployment("warm-to-cold/shop")
        assert project.datasets_in("unit", IDLE_CASE.expired_at, "tier = 'cold'") == project.row_datasets
        project.compare_with_twin()
        STEPS["expire"](project, "expire/shop")
        project.compare_with_twin()


@pytest.mark.slow
def test_a_deployment_with_nothing_due_deletes_the_moved_rows_of_a_deleted_account(prefect_client, fresh_settings):
    accounts = """CREATE TABLE customers (id bigint PRIMARY KEY); INSERT INTO customers VALUES (1), (2);
        ALTER TABLE orders ADD customer int GENERATED ALWAYS AS (id) STORED REFERENCES customers ON DELETE CASCADE;"""
    policy = IDLE_CASE.policy.replace("unit: 1mo", "unit: 1mo, cascade: [customer]")
    case = replace(IDLE_CASE, policy=policy, tables=IDLE_CASE.tables + accounts)
    with deployed(case, fresh_settings, prefect_client) as project:
        project.write(case.expired_at)
        project.write(case.expired_at)
        project.run_deployment("warm-to-cold/shop")
        project.sql("DELETE FROM public.customers WHERE id = 1; DELETE FROM twin WHERE id = 1")
        project.compare_with_twin()
        stored_rows = "SELECT dataset, row_count FROM tiering.unit ORDER BY 1"
        assert project.ledger(stored_rows) == [("order_items", 2), ("orders", 2)]
        project.run_deployment("warm-to-cold/shop")
        assert project.ledger(stored_rows) == [("order_items", 1), ("orders", 1)]
        project.compare_with_twin()
