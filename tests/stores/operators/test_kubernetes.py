"""Requests to Kubernetes operators, with the permissions in `infra/`. The tests play the operators' part."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from importlib import import_module
from importlib.util import find_spec

import psycopg2
import pytest
import yaml
from pydantic import SecretStr

from tests.infra.checkers import INFRA
from tests.stores.operators.apiserver import APISERVER, NAMESPACE, open_apiserver
from tests.suites.faults.regions.pair import execute
from tests.support.servers.etcd import ETCD
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.regions import RegionStack
from tiering.model.scaling import Action
from tiering.regions.servers import open_promoter, postgres_fence
from tiering.scaling import api as scaling
from tiering.scaling.postgres import PostgresStore
from tiering.scaling.redis import RedisStore
from tiering.settings import RegionSettings, Settings
from tiering.stores.operators.opening import open_postgres_operator
from tiering.stores.postgres.connection import Postgres, fetch
from tiering.stores.postgres.standby import promote

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("kubernetes"), reason="needs the extra operators"),
    pytest.mark.skipif(not (APISERVER and ETCD), reason="needs kube-apiserver and etcd on PATH"),
]

NOW = datetime(2026, 12, 22, 9, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
POSTGRES = f"cnpg:{NAMESPACE}/postgres@east"
REDIS = f"opstree:{NAMESPACE}/redis@east"
METRICS = {"apiVersion": "metrics.k8s.io/v1beta1", "kind": "PodMetrics"}
REDIS_CLUSTER = {"apiVersion": "redis.redis.opstreelabs.in/v1beta2", "kind": "RedisCluster"}


def manifests(name):
    return list(yaml.safe_load_all((INFRA / "kubernetes" / "stores" / name).read_text()))


@pytest.fixture(scope="module")
def api():
    with open_apiserver() as server, pytest.MonkeyPatch.context() as environment:
        # The client reads KUBECONFIG into this when it is imported.
        kube_config = import_module("kubernetes.config.kube_config")
        environment.setitem(vars(kube_config), "KUBE_CONFIG_DEFAULT_LOCATION", str(server.kubeconfig))
        environment.delenv("KUBERNETES_SERVICE_HOST", raising=False)
        for right in manifests("rights.yaml"):
            server.create(right)
        for sample in (manifests("postgres.yaml")[0], METRICS, REDIS_CLUSTER):
            server.define(sample["apiVersion"], sample["kind"])
        yield server


@pytest.fixture
def cluster(api):
    path = api.create(manifests("postgres.yaml")[0])
    api.patch(path, status={"readyInstances": 2, "phase": "Cluster in healthy state"})
    return path


@pytest.fixture(scope="module")
def servers(stack_directory):
    with Stack(stack_directory / "operated", {"postgres", "redis"}) as stack:
        execute(stack, "CREATE SCHEMA tiering")
        yield stack


@pytest.fixture
def settings(servers, tmp_path):
    (file := tmp_path / "policies.yaml").write_text("auto_scaling: {postgresql_replicas: {}, redis_cluster: {}}")
    url = servers.postgres.url("trading")
    names = {"hot_pg_operator": POSTGRES, "redis_operator": REDIS}
    stores = {"hot_pg_url": url, "warm_pg_url": url, "redis_url": servers.redis.url, "s3_url": ""}
    return Settings(_env_file=None, policies=file, **stores, **names)


def test_busy_replicas_add_one_instance_and_wait_until_it_is_ready(api, cluster, settings):
    assert scaling.autoscale_once(PostgresStore(settings), NOW).decision.reason == "no recent samples"
    for name, role, cpu in (("postgres-1", "primary", "10m"), ("postgres-2", "replica", "900000000n")):
        metadata = {"name": name, "labels": {"cnpg.io/cluster": "postgres", "cnpg.io/instanceRole": role}}
        api.create(METRICS | {"metadata": metadata, "containers": [{"usage": {"cpu": cpu}}]})
    steps = [scaling.autoscale_once(PostgresStore(settings), NOW + minute * MINUTE) for minute in range(1, 13)]
    assert {step.used for step in steps} == {0.9}
    assert [step.decision.action for step in steps] == [*[Action.STAY] * 4, Action.OUT, *[Action.STAY] * 7]
    assert "2 of 3 instances are ready" in steps[-1].decision.reason
    with pytest.raises(errors.Unsupported, match="2 of 3 instances"):
        scaling.scale_to(PostgresStore(settings), 1, NOW)
    api.patch(cluster, status={"readyInstances": 3})
    assert scaling.scale_to(PostgresStore(settings), 1, NOW) == 2
    assert api.spec(cluster)["instances"] == 2


@pytest.mark.parametrize(
    ("before", "after"),
    [({}, {}), ({"redisLeader": 3, "redisFollower": 6}, {"redisLeader": 4, "redisFollower": 8})],
    ids=["by the cluster's size", "by role"],
)
def test_new_master_gets_as_many_replicas_as_the_others(api, settings, before, after):
    spec = {"clusterSize": 3, "kubernetesConfig": {"image": "redis"}}
    spec |= {role: {"replicas": pods} for role, pods in before.items()}
    path = api.create(REDIS_CLUSTER | {"metadata": {"name": "redis"}, "spec": spec})
    api.patch(path, status={"state": "Ready", "readyLeaderReplicas": 3})
    assert scaling.scale_to(RedisStore(settings), 4, NOW) == 3
    spec = api.spec(path)
    assert {role: spec[role]["replicas"] for role in ("redisLeader", "redisFollower") if role in spec} == after
    assert spec["clusterSize"] == scaling.autoscale_once(RedisStore(settings), NOW).nodes == 4
    with pytest.raises(errors.Unsupported, match="3 of 4 masters are ready"):
        scaling.scale_to(RedisStore(settings), 5, NOW)


@pytest.mark.parametrize(
    ("following", "leading"),
    [
        ({"enabled": True}, {"enabled": False}),
        ({"primary": "west"}, {"primary": "postgres"}),
        ({"primary": "west", "self": "east"}, {"primary": "east", "self": "east"}),
    ],
)
def test_a_replica_cluster_is_promoted_in_its_own_notation(api, cluster, following, leading):
    promoter = open_promoter(RegionSettings(hot_pg_operator=POSTGRES), "main")
    source = {"source": "west"}
    assert "is not a replica cluster" in promoter.promotion_obstacle()
    api.patch(cluster, spec={"replica": following | source})
    assert promoter.promotion_obstacle() is None
    assert api.spec(cluster)["replica"] == following | source, "the check is a dry run"
    for _ in range(2):
        promoter.promote()
        assert api.spec(cluster)["replica"] == leading | source


def test_non_superuser_fences_through_the_operator(api, cluster, servers):
    execute(
        servers, "CREATE ROLE app LOGIN PASSWORD 'p'", "CREATE ROLE guard LOGIN PASSWORD 'p' IN ROLE pg_signal_backend"
    )
    url = f"postgresql://%s:p@127.0.0.1:{servers.state.port('postgres')}/trading"
    fence = postgres_fence(RegionSettings(hot_pg_operator=POSTGRES), "main", SecretStr(url % "guard"))
    before = api.spec(cluster)
    assert (fence.fencing_obstacle(), api.spec(cluster)) == (None, before)
    assert "forbidden" in open_postgres_operator(POSTGRES.replace("east", "stranger")).fencing_obstacle()
    with closing(psycopg2.connect(url % "app")) as application, ThreadPoolExecutor() as pool:
        application.cursor().execute("CREATE TEMP TABLE begun_before ()")
        shut = pool.submit(fence.block_writes)
        value = wait_until(lambda: api.spec(cluster)["postgresql"]["parameters"].get("default_transaction_read_only"))
        assert not shut.done(), "it waits until the setting takes effect"
        execute(servers, f"ALTER SYSTEM SET default_transaction_read_only = '{value}'", "SELECT pg_reload_conf()")
        shut.result()
        with pytest.raises(psycopg2.OperationalError):
            application.commit()
    fence.allow_writes(lambda: None)
    assert api.spec(cluster) == before
    execute(servers, "ALTER SYSTEM RESET default_transaction_read_only", "SELECT pg_reload_conf()")


def test_no_other_cluster_is_reached_by_mistake(cluster):
    assert "forbidden" in open_postgres_operator(POSTGRES.replace("east", "stranger")).promotion_obstacle()
    with pytest.raises(errors.AccessDenied, match=r"rights\.yaml"):
        open_postgres_operator(POSTGRES.replace("postgres", "other")).node_count()
    for name in (POSTGRES.removesuffix("@east"), POSTGRES.replace("east", "north")):
        with pytest.raises(errors.SettingsError, match="context in your KUBECONFIG"):
            open_postgres_operator(name)
    unsure = open_promoter(RegionSettings(hot_pg_operator=POSTGRES.removesuffix("@east")), "main")
    assert "another region" in unsure.promotion_obstacle()
    with pytest.raises(errors.HeldError, match="another region"):
        unsure.promote()


def test_only_a_person_removes_a_master_of_opstree(api, settings):
    path = api.create(REDIS_CLUSTER | {"metadata": {"name": "redis"}, "spec": {"clusterSize": 4}})
    api.patch(path, status={"state": "Ready", "readyLeaderReplicas": 4})
    steps = [scaling.autoscale_once(RedisStore(settings), NOW + minute * MINUTE) for minute in range(35)]
    assert api.spec(path)["clusterSize"] == 4
    assert "scaled in only by" in steps[-1].decision.reason
    scaling.scale_to(RedisStore(settings), 3, NOW)
    assert api.spec(path)["clusterSize"] == 3


def test_promotion_outlasts_the_restart_by_the_operator(api, cluster, servers):
    def restart(archive_mode):
        execute(west, f"ALTER SYSTEM SET archive_mode = {archive_mode}")
        west.stop("postgres")
        west.up()

    def promoted_mode():
        promote(database, open_postgres_operator(POSTGRES))
        with database.transaction("inspect", "archive_mode") as connection:
            return fetch(connection, "SHOW archive_mode")

    west = RegionStack(Stack(servers.directory, {"postgres"}), "west")
    west.up()
    restart("always")
    api.patch(cluster, spec={"replica": {"enabled": True}})
    with (
        closing(Postgres(SecretStr(west.postgres.url("trading")), "main")) as database,
        ThreadPoolExecutor() as pool,
    ):
        mode = pool.submit(promoted_mode)
        wait_until(lambda: mode.done() or not api.spec(cluster)["replica"]["enabled"])
        execute(west, "SELECT pg_promote()")
        west.become_primary()
        restart("on")
        assert mode.result() == [("on",)]
