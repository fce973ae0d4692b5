"""The region flows: a failover needs approval, and an interrupted one resumes."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from prefect import State
from prefect.client.orchestration import get_client
from prefect.settings import PREFECT_API_URL, temporary_settings

from deployments.runtime.events import emit_alert_events
from flows.regions import ONE_REGION_MESSAGE, failback, failover, region_drill, replication
from tasks.approval import APPROVAL_ATTEMPTS
from tests.flows.late_approval import approve_late
from tests.suites.faults.recovery.region_defects import guarded
from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tests.support.setups.flow_runs import answered, artifact, environment, upstream_tasks
from tests.support.setups.two_regions import open_regions
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.model.regions import Step, describe_uncounted
from tiering.model.watched import Series
from tiering.monitor.plan.alerts import evaluate_rules
from tiering.monitor.plan.notices import Notification
from tiering.regions.candidate import open_candidate
from tiering.regions.config import read_region_policy
from tiering.regions.failover import exclude_other_runs, open_failover
from tiering.regions.journal import FailoverJournal
from tiering.settings import Settings, load_settings

pytestmark = pytest.mark.slow

EAST = "us-east-1"
WEST = "us-west-2"
WITNESS = "eu-west-1"
REGIONS = f"regions: {{primary: {EAST}, backups: [{WEST}], witness: {WITNESS}}}"
OUTCOME = "reconciled: the stores agree. That covers only moved data. " + describe_uncounted(
    EAST, ["postgresql/main", "mongodb/main"]
)


@pytest.fixture
def own(prefect: None, fresh_settings: Settings, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Settings:
    """Real stores of one region, which the tasks find by the environment."""
    monkeypatch.chdir(tmp_path)
    for name, value in environment(fresh_settings).items():
        monkeypatch.setenv(name, value)
    return fresh_settings


@pytest.fixture
def lost(own: Settings, stack: Stack, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Settings:
    """The same stores as the second region, with the first region unreachable."""
    (tmp_path / "policies.yaml").write_text(f"market_data: 7d/2y/7d/10y\n{REGIONS}\n")
    nobody = "postgresql://nobody@127.0.0.1:1/trading"
    (tmp_path / f".env.{EAST}").write_text(f"TIERING_HOT_PG_URL={nobody}\nTIERING_WARM_PG_URL={nobody}\n")
    keys = f"TIERING_S3_ACCESS_KEY={stack.s3.credentials[0]}\nTIERING_S3_SECRET_KEY={stack.s3.credentials[1]}\n"
    bucket = f"witness-{own.files_bucket}"
    stack.s3.client().create_bucket(Bucket=bucket)
    (tmp_path / f".env.{WITNESS}").write_text(f"TIERING_S3_URL={own.s3_url}\n{keys}TIERING_WITNESS_BUCKET={bucket}\n")
    monkeypatch.setenv("TIERING_REGION", WEST)
    monkeypatch.setenv("TIERING_REGIONS_DIR", str(tmp_path))
    monkeypatch.setenv("TIERING_POLICIES", str(tmp_path / "policies.yaml"))
    return load_settings()


def test_flows_do_nothing_with_a_single_region(own: Settings) -> None:
    for run in (replication, partial(failover, WEST), failback, region_drill):
        state = run(return_state=True)
        assert (state.is_completed(), state.name, state.message) == (True, "Skipped", ONE_REGION_MESSAGE)


def test_the_drill_of_two_regions_has_a_task_for_each_stage(prefect: None, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_regions() as world, guarded(world), monkeypatch.context() as changed:
        wait_until(lambda: not any(copy.why_not for copy in world.status().of(WEST).copies), "the first heartbeats")
        changed.chdir(world.env.parent)
        state = region_drill(return_state=True)
    assert state.is_completed(), state.message
    assert state.result().passed
    graph = upstream_tasks(state, 12)
    buckets = [f"compare bucket {name}" for name in ("backups", "files", "lake")]
    assert graph["check privileges"] == ["check guard", "check replicas", *buckets]
    assert graph["fail over to clones"] == ["check privileges"]


def test_failover_waits_for_the_confirmation_phrase(lost: Settings) -> None:
    one = open_failover(lost, read_region_policy(lost.policies), WEST, print)

    def answer_wrongly(phrase: str) -> str:
        assert one.lease.current_tenure() is None
        return "yes"

    state = answered(lambda: failover(WEST, return_state=True), *[answer_wrongly] * APPROVAL_ATTEMPTS)
    assert state.is_cancelled(), state.message
    assert one.lease.current_tenure() is None
    state = answered(lambda: failover(WEST, return_state=True), lambda phrase: phrase)
    assert state.message == f"{WEST} has replaced {EAST}, approved by Ada; {OUTCOME}"
    assert getattr(one.lease.current_tenure(), "region", "") == WEST
    assert state.result().epoch == 1
    graph = upstream_tasks(state, 12)
    assert graph["promote postgresql/main"] == ["let replicas catch up"]
    assert graph["write to mongodb/main"] == ["promote cache", "promote mongodb/main"]
    state = replication(return_state=True)
    assert state.is_failed()
    assert f"{EAST}: postgresql/main" in (state.message or "")
    assert {row["role"] for row in artifact("regions") if row["region"] == WEST} == {"primary"}


def test_a_second_failover_is_refused_while_one_runs(lost: Settings) -> None:
    first = open_failover(lost, read_region_policy(lost.policies), WEST, print)
    with exclude_other_runs(first, "the first run"):
        state = answered(lambda: failover(WEST, return_state=True), lambda phrase: phrase)
    assert state.is_failed()
    assert "the first run has held the lease" in (state.message or "")
    assert first.lease.current_tenure() is None


def test_failover_needs_no_prefect_server_after_the_approval(
    lost: Settings, prefect_environment: dict[str, str]
) -> None:
    """Its database may be on the server that is fenced. The link to it is cut while the witness takes the lease."""
    watched = open_failover(lost, read_region_policy(lost.policies), WEST, print)
    with closing(FaultyProxy(prefect_environment["PREFECT_API_URL"])) as link, ExitStack() as outage:
        witness = Path(lost.policies).with_name(f".env.{WITNESS}")
        with closing(FaultyProxy(lost.s3_url)) as witness_link:
            witness.write_text(witness.read_text().replace(lost.s3_url, witness_link.url))
            witness_link.before[b"failover-run/0"] = lambda: outage.enter_context(link.fault(Fault()))
            witness_link.before[b"lease/failover-run/0000000001/closed"] = outage.close

            def run() -> State[Any]:
                with temporary_settings({PREFECT_API_URL: f"{link.url}/api"}):
                    return failover(WEST, return_state=True)

            state = answered(run, lambda phrase: phrase)
            assert not witness_link.before
    assert state.is_completed(), state.message
    assert FailoverJournal(watched.lease.witness, 1).read("told")


class Killed(BaseException):
    """Interrupts a failover like a signal: the product does not catch it."""


def test_killed_failover_resumes_without_a_second_approval(lost: Settings) -> None:
    def die(text: str) -> None:
        if text.startswith(f"{Step.FENCED}:"):
            raise Killed

    policy = read_region_policy(lost.policies)
    one = open_failover(lost, policy, WEST, die)
    with suppress(Killed), open_candidate(lost, policy, WEST) as candidate:
        one.run(one.plan(), candidate, "Grace", datetime.now(UTC))
    state = failover(WEST, return_state=True)
    assert state.message == f"{WEST} has replaced {EAST}, approved by Grace; {OUTCOME}"
    # That failover is complete, so its approval does not apply to a new one.
    assert answered(lambda: failover(WEST, return_state=True), lambda phrase: None).is_cancelled()


def test_lag_alert_fires_and_starts_the_replication_flow(prefect: None) -> None:
    copy = f"{WEST}, redis/main"
    assert not evaluate_rules({}, {Series("region_lag", copy): 9.0}, 0.0)
    assert evaluate_rules({}, {Series("region_lag", copy): 12.0}, 0.0).keys() == {("RegionBehind", copy)}
    standings = evaluate_rules({}, {Series("region_lag", copy): 31.0}, 0.0)
    assert standings.keys() == {("RegionBehind", copy), ("RegionFarBehind", copy)}
    assert all(one.is_firing for one in standings.values())
    deployment = str(replication.to_deployment("all").apply())
    emit_alert_events(Notification(tuple(standings)), standings)  # another project's deployment is not started
    mark = {"deployment": "all", "directory": "", "lake": "", "pool": "local", "schedules": {}}
    with get_client(sync_client=True) as client:
        assert not client.request(
            "POST", "/flow_runs/count", json={"deployments": {"id": {"any_": [deployment]}}}
        ).json()
        client.request("PATCH", f"/deployments/{deployment}", json={"job_variables": {"tiering": mark}})
    emit_alert_events(Notification(tuple(standings)), standings)
    with get_client(sync_client=True) as client:
        body = {"deployments": {"id": {"any_": [deployment]}}}
        assert client.request("POST", "/flow_runs/count", json=body).json() == 1
        client.request("DELETE", f"/deployments/{deployment}")


def test_failover_is_approved_after_two_lease_renewals(
    lost: Settings, prefect_environment: dict[str, str], worker_project: Path, tmp_path: Path
) -> None:
    ended = approve_late(prefect_environment, worker_project, tmp_path, "failover/on-demand", {"to": WEST})
    assert ended.message == f"{WEST} has replaced {EAST}, approved by Ada; {OUTCOME}"
