"""The manifests build with kustomize, match their schemas, and satisfy the namespace's pod security level."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from kubernetes_validate import utils as schemas

from infra.kubernetes.exports.start import describe_pool
from infra.make_env import move_into_component
from tests.infra.checkers import INFRA, planted, run
from tests.infra.manifests import MANIFESTS, documents

ROOT = INFRA.parent
OPERATORS = {"Cluster", "Database", "MongoDBCommunity"}
"""The operators' custom resources, for which no linter has schemas."""
COMPONENTS = ("policy", "prefect", "monitoring", "exports", "regions", "lake-service", "operators")
FAULTS = {
    "kustomization.yaml": ("resources: [base]", "resources: [bass]"),
    "base/kustomization.yaml": ("worker.yaml", "workers.yaml"),
    "base/namespace.yaml": ("metadata:", "metadatum:"),
    "base/account.yaml": ("automountService", "mountService"),
    "base/network.yaml": ("podSelector", "podSelektor"),
    "base/install.yaml": ("backoffLimit: 10", "backoffLimit: often"),
    "base/worker.yaml": ("minAvailable", "minimumAvailable"),
    "base/services.yaml": ("readOnlyRootFilesystem", "readOnlyRoot"),
    "prefect/kustomization.yaml": ("kind: Component", "kind: Part"),
    "prefect/server.yaml": ("containerPort: 4200", "containerPort: http"),
    "base/monitor.yaml": ("port: 9464", "port: monitor"),
    "policy/kustomization.yaml": ("[policies.yaml]", "[policy.yaml]"),
    "monitoring/kustomization.yaml": ("metadata: {name: prometheus}", "metadata: {name: prometheos}"),
    "monitoring/server.yaml": ("persistentVolumeClaim:", "persistentVolume:"),
    "exports/kustomization.yaml": ("start.py", "begin.py"),
    "exports/export.yaml": ("accessModes", "modes"),
    "exports/worker.yaml": ("fieldRef", "fieldreference"),
    "exports/rights.yaml": ("verbs: [get]", "verbs: get"),
    "regions/kustomization.yaml": ("files.yaml", "file.yaml"),
    "regions/files.yaml": ("secretName", "secret"),
    "regions/guard.yaml": ("maxSkew: 1", "maxSkew: one"),
    "lake-service/kustomization.yaml": ("0/command/-", "0/commands/-"),
    "lake-service/service.yaml": ("policyTypes", "policyType"),
    "operators/kustomization.yaml": ("serviceAccountName", "serviceAccountsName"),
    "operators/account.yaml": ("automountService", "mountService"),
    "../prometheus/kustomization.yaml": ("alerts.yaml", "alarms.yaml"),
    "../grafana/kustomization.yaml": ("tiering.json", "trading.json"),
    "stores/kustomization.yaml": ("redis.yaml", "radish.yaml"),
    "stores/network.yaml": ("policyTypes", "policyType"),
    "stores/redis.yaml": ("serviceName", "servicename"),
    "stores/rights.yaml": ("verbs: [list]", "verbs: list"),
    "stores/s3.yaml": ("accessModes: [ReadWriteOnce]", "accessModes: ReadWriteOnce"),
}


def copied(directory: Path) -> Path:
    """Copy the manifests, and enable all components in the copy."""
    for folder in ("kubernetes", "prometheus", "grafana"):
        shutil.copytree(INFRA / folder, directory / folder)
    copy = directory / "kubernetes"
    shutil.copy(ROOT / "deployments" / "policies.yaml", copy / "policy")
    planted(MANIFESTS / "kustomization.yaml", "components: [prefect]", f"components: [{', '.join(COMPONENTS)}]", copy)
    return copy


@cache
def validate(text: str) -> str:
    """Return what is wrong with one resource, or nothing. Cached, because a planted fault changes few resources."""
    try:
        schemas.validate(yaml.safe_load(text), schemas.latest_version(), strict=True)
    except schemas.SchemaNotFoundError as exc:
        return "" if exc.kind in OPERATORS else exc.message
    except schemas.ValidationError as exc:
        return str(exc.message)
    return ""


def find_problems(folder: Path) -> list[str]:
    """Build a folder, and validate its resources against their schemas."""
    built = run("kubectl", "kustomize", folder)
    if built.returncode:
        return [built.stderr]
    return [problem for problem in map(validate, built.stdout.split("\n---\n")) if problem]


@pytest.mark.slow
@pytest.mark.parametrize("folder", [".", "base", "stores", "recovered-stores"])
def test_linters_pass(folder: str) -> None:
    assert find_problems(MANIFESTS / folder) == []


@pytest.mark.slow
def test_linters_pass_on_the_components(tmp_path: Path) -> None:
    assert find_problems(copied(tmp_path)) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_linters_find_an_injected_fault(name: str, tmp_path: Path) -> None:
    copy = copied(tmp_path)
    planted(copy / name, *FAULTS[name], (copy / name).parent)
    assert find_problems(copy / "stores" if name.startswith("stores") else copy)


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """Everything in the namespace `tiering`, with each component."""
    done = run("kubectl", "kustomize", copied(tmp_path_factory.mktemp("manifests")))
    assert done.returncode == 0, done.stderr
    return list(yaml.safe_load_all(done.stdout))


def hold_to_rules(pod: dict[str, Any]) -> None:
    """Check the pod security level `restricted`, and that the root file system is read-only."""
    assert pod["securityContext"]["runAsNonRoot"]
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    for container in pod["containers"]:
        rules = container["securityContext"]
        assert rules.get("runAsUser") or pod["securityContext"]["runAsUser"]  # the image's default is not enough
        assert rules["capabilities"] == {"drop": ["ALL"]}
        assert rules["readOnlyRootFilesystem"]
        assert not rules["allowPrivilegeEscalation"]
        assert "memory" in container["resources"]["limits"]


def test_every_pod_is_allowed_in_a_restricted_namespace(built: list[dict[str, Any]]) -> None:
    pods = {
        one["metadata"]["name"]: one["spec"]["template"]["spec"] for one in built if "template" in one.get("spec", {})
    }
    assert len(pods) == 7
    for pod in pods.values():
        hold_to_rules(pod)
    assert [name for name, pod in pods.items() if pod["automountServiceAccountToken"]] == [
        "exports",
        "guard",
        "services",
        "worker",
    ]


def test_the_pods_that_use_the_object_store_have_an_account_for_a_role() -> None:
    base = documents("base")
    (account,) = (one["metadata"]["name"] for one in base if one["kind"] == "ServiceAccount")
    pods = [one["spec"]["template"]["spec"] for one in base if one["kind"] in ("Deployment", "Job")]
    assert {pod.get("serviceAccountName") for pod in pods} == {account}


def test_the_guard_has_the_account_that_may_fence(built: list[dict[str, Any]]) -> None:
    (guard,) = (one for one in built if (one["kind"], one["metadata"]["name"]) == ("Deployment", "guard"))
    (binding,) = (one for one in documents("stores") if one["kind"] == "RoleBinding")
    assert guard["spec"]["template"]["spec"].get("serviceAccountName") in {one["name"] for one in binding["subjects"]}


def test_the_lake_service_listens_where_install_sends_postgresql(built: list[dict[str, Any]]) -> None:
    specs = {(one["kind"], one["metadata"]["name"]): one.get("spec") for one in built}
    (install,) = specs["Job", "install"]["template"]["spec"]["containers"]
    (services,) = specs["Deployment", "services"]["template"]["spec"]["containers"]
    port = specs["Service", "lake-service"]["ports"][0]["port"]
    assert {"name": "TIERING_LAKE_SERVICE_ADDRESS", "value": f"lake-service.tiering.svc:{port}"} in install["env"]
    assert {"name": "TIERING_LAKE_SERVICE_LISTEN", "value": f"0.0.0.0:{port}"} in services["env"]
    assert "lake-service" in services["command"]


def test_a_standby_cluster_runs_nothing_that_writes(tmp_path: Path) -> None:
    copy = copied(tmp_path)
    planted(copy / "kustomization.yaml", "operators]", "operators, standby]", copy)
    done = run("kubectl", "kustomize", copy)
    assert done.returncode == 0, done.stderr
    pods = [one for one in yaml.safe_load_all(done.stdout) if one["kind"] in ("Deployment", "Job")]
    assert [one["metadata"]["name"] for one in pods if one["spec"].get("replicas", 1)] == ["guard", "monitoring"]


@pytest.mark.slow
def test_a_recovery_stops_everything_that_writes_and_starts_a_restricted_pod(tmp_path: Path) -> None:
    copy = copied(tmp_path)
    planted(copy / "kustomization.yaml", "operators]", "operators, recovery]", copy)
    done = run("kubectl", "kustomize", copy)
    assert done.returncode == 0, done.stderr
    resources = list(yaml.safe_load_all(done.stdout))
    workloads = [resource for resource in resources if resource["kind"] in ("Deployment", "Job")]
    running = {load["metadata"]["name"]: load["spec"] for load in workloads if load["spec"].get("replicas", 1)}
    assert list(running) == ["guard", "monitoring", "recovery"]
    pod = running["recovery"]["template"]["spec"]
    hold_to_rules(pod)
    added = [resource for resource in resources if resource["metadata"]["name"].startswith("recovery")]
    assert pod["volumes"][0]["configMap"]["name"] == added[0]["metadata"]["name"]
    for resource in added:
        assert resource["metadata"]["labels"]["app.kubernetes.io/name"] == "recovery"
        assert validate(yaml.safe_dump(resource)) == ""


@pytest.mark.slow
def test_every_pod_gets_the_policy_although_its_component_comes_first(tmp_path: Path) -> None:
    copy = copied(tmp_path)
    planted(copy / "kustomization.yaml", "operators]", "operators, recovery]", copy)
    resources = list(yaml.safe_load_all(run("kubectl", "kustomize", copy).stdout))
    [policy] = [resource for resource in resources if "policies.yaml" in resource.get("data", {})]
    source = {"name": policy["metadata"]["name"], "optional": True}
    variable = {"name": "TIERING_POLICIES", "valueFrom": {"configMapKeyRef": source | {"key": "TIERING_POLICIES"}}}
    mount = {"name": "own-policy", "mountPath": policy["data"]["TIERING_POLICIES"].removesuffix("/policies.yaml")}
    readers = []
    for resource in resources:
        pod = resource.get("spec", resource).get("template", {}).get("spec")
        if pod and "envFrom" in pod["containers"][0]:
            readers.append(resource["metadata"]["name"])
            assert variable in pod["containers"][0]["env"]
            assert mount in pod["containers"][0]["volumeMounts"]
            assert {"name": "own-policy", "configMap": source} in pod["volumes"]
    assert sorted(readers) == ["export", "guard", "recovery", "services", "worker"]


@pytest.mark.slow
def test_a_restored_policy_and_its_files_are_in_the_component(tmp_path: Path) -> None:
    saved = {"deployments/policies.yaml": b"{}", "deployments/orders.sql": b"", "deployments/automations.yaml": b""}
    restored = move_into_component(saved | {"prefect.yaml": b""})
    assert {"prefect.yaml", "deployments/automations.yaml"} <= restored.keys()
    shutil.copytree(MANIFESTS, tmp_path / "infra/kubernetes")
    for name, data in restored.items():
        if name.startswith("infra/"):
            (tmp_path / name).write_bytes(data)
    resources = yaml.safe_load_all(run("kubectl", "kustomize", tmp_path / "infra/kubernetes").stdout)
    [files] = [resource["data"] for resource in resources if resource["kind"] == "ConfigMap"]
    assert files.keys() == {"TIERING_POLICIES", "policies.yaml", "orders.sql"}


def test_the_ui_calls_the_api_at_the_address_that_the_browser_used() -> None:
    [server] = [document for document in documents("prefect") if document["kind"] == "Deployment"]
    [container] = server["spec"]["template"]["spec"]["containers"]
    assert {"name": "PREFECT_SERVER_UI_API_URL", "value": "/api"} in container["env"]


def test_the_example_stores_do_not_rely_on_unsafe_defaults() -> None:
    specs = {(one["kind"], one["metadata"]["name"]): one["spec"] for one in documents("stores") if "spec" in one}
    mongo = specs["MongoDBCommunity", "mongo"]
    assert tuple(map(int, mongo["version"].split("."))) >= (8, 0, 17), "CVE-2025-14847"
    assert mongo["statefulSet"]["spec"].keys() == {"template", "volumeClaimTemplates"}
    assert {("NetworkPolicy", "mongo"), ("NetworkPolicy", "s3")} <= specs.keys()
    assert "-standard-" in specs["Cluster", "postgres"]["imageName"], "tags without an image type are not maintained"
    assert "-bucket=" not in str(specs["StatefulSet", "s3"]), "such buckets have no Object Lock"


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the extra `kubernetes` outside this environment, where every Prefect process would import it."""
    pytest.importorskip("uv")
    place = tmp_path_factory.mktemp("packages")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    command = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable, "--target", place]
    wanted = project["optional-dependencies"]["kubernetes"]
    subprocess.run([*command, "-c", ROOT / "constraints.txt", *wanted], check=True)
    return place


@pytest.mark.slow
def test_long_export_becomes_a_valid_job(built: list[dict[str, Any]], packages: Path, tmp_path: Path) -> None:
    """Prefect's own worker builds the Job, in the environment of the worker's pod."""
    (template,) = (one for one in built if one["kind"] == "PodTemplate")
    (worker,) = (one for one in built if one["kind"] == "Deployment" and one["metadata"]["name"] == "exports")
    (container,) = worker["spec"]["template"]["spec"]["containers"]
    document = yaml.safe_load((ROOT / "prefect.yaml").read_text())
    entry = next(one for one in document["deployments"] if one["entrypoint"] == "flows.lifecycle.warm_to_cold")
    given = {"pool": describe_pool(deepcopy(template)), "job_variables": entry["work_pool"]["job_variables"]}
    told = {one["name"]: one.get("value", "") for one in container["env"] if "INTEGRATIONS" in one["name"]}
    environment = told | {
        "PREFECT_API_URL": "http://127.0.0.1:9/api",
        "PREFECT_API_AUTH_STRING": "tiering:not-to-be-seen",
        "PREFECT_HOME": str(tmp_path),
        # Our own copy of Prefect comes first, because it is already compiled.
        "PYTHONPATH": f"{sysconfig.get_path('purelib')}:{packages}",
    }
    command = [sys.executable, ROOT / "tests" / "infra" / "exporting.py"]
    done = subprocess.run(
        command, env=environment, input=json.dumps(given), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "not-to-be-seen" not in done.stdout
    ((place, job),) = json.loads(done.stdout)
    assert place == "/apis/batch/v1/namespaces/tiering/jobs"
    pod = job["spec"]["template"]["spec"]
    assert [pod.pop(name) for name in ("parallelism", "completions")] == [1, 1]  # see `describe_pool`
    job["metadata"]["name"] = job["metadata"].pop("generateName") + "x1"  # the cluster would generate it
    assert validate(yaml.safe_dump(job)) == ""
    hold_to_rules(pod)
    assert not pod["automountServiceAccountToken"]
    (ours,) = pod["containers"]
    assert ours["image"] == container["image"] != "tiering"
    assert ours["args"] == ["prefect", "flow-run", "execute"]


def test_references_in_manifests_resolve(built: list[dict[str, Any]]) -> None:
    """No schema checks references to file keys and named ports, and a pod would wait for them forever."""
    files = {one["metadata"]["name"]: one["data"].keys() for one in built if one["kind"] == "ConfigMap"}
    pods = [one["spec"]["template"] for one in built if one["kind"] == "Deployment"]
    mounted = [volume["configMap"] for pod in pods for volume in pod["spec"]["volumes"] if "configMap" in volume]
    assert len(mounted) == 7
    assert all(item["key"] in files[one["name"]] for one in mounted for item in one.get("items", []))
    ports = {
        (pod["metadata"]["labels"]["app.kubernetes.io/name"], port["name"])
        for pod in pods
        for container in pod["spec"]["containers"]
        for port in container.get("ports", [])
    }
    services = [one["spec"] for one in built if one["kind"] == "Service"]
    wanted = {
        (one["selector"]["app.kubernetes.io/name"], port["targetPort"]) for one in services for port in one["ports"]
    }
    policies = [one["spec"] for one in built if one["kind"] == "NetworkPolicy"]
    let_in = {
        (one["podSelector"]["matchLabels"]["app.kubernetes.io/name"], port["port"])
        for one in policies
        for rule in one.get("ingress", [])
        for port in rule["ports"]
    }
    assert wanted == let_in
    assert wanted <= ports


def test_manifests_contain_no_secret() -> None:
    assert not [one["metadata"]["name"] for one in documents("base", *COMPONENTS, "stores") if one["kind"] == "Secret"]


def test_generated_env_has_the_services_and_secrets_that_pods_need(tmp_path: Path) -> None:
    file = tmp_path / ".env"
    subprocess.run([sys.executable, INFRA / "make_env.py", "--kubernetes", "--file", file], check=True)
    text = file.read_text()
    names = {line.partition("=")[0] for line in text.splitlines()}
    found = documents("prefect", "stores")
    for service in (one for one in found if one["kind"] == "Service"):
        place = "" if service["metadata"]["name"] == "prefect" else ".tiering-stores"
        assert f"{service['metadata']['name']}{place}:{service['spec']['ports'][0]['port']}" in text
    wanted = set(
        re.findall(
            r"'name': 'tiering', 'key': '(\w+)'(?!, 'optional')", str([found, documents("monitoring", "exports")])
        )
    )
    assert len(wanted) == 7
    assert wanted <= names


@pytest.mark.parametrize("name", ["base/worker.yaml", "exports/export.yaml"])
def test_flow_runs_have_a_writable_volume_claim_as_scratch_space(name: str) -> None:
    resource = next(yaml.safe_load_all((INFRA / "kubernetes" / name).read_text()))
    pod = resource.get("spec", resource)["template"]["spec"]
    assert [volume.keys() for volume in pod["volumes"] if volume["name"] == "scratch"] == [{"name", "ephemeral"}]
    assert pod["securityContext"]["fsGroup"] == pod["securityContext"]["runAsGroup"]
