"""From the installation to a lost cluster, by the commands of the deployment guide and the Kubernetes runbook.

The tests are steps, and each needs those before it. Their state is in the cluster's directory, so after
`make kubernetes KEEP=1` has failed, `make kubernetes KEEP=1 T=NAME` repeats a step.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.suites.cluster.manual import IMAGE, NEXT_IMAGE, RUNBOOK
from tests.suites.cluster.node import HAS_OPERATORS, HOST_ADDRESS
from tests.suites.cluster.twin import DRIVERS, Twin, run_python
from tests.suites.compose.engine import Engine
from tests.suites.compose.host import GUIDE, Host, poll, read_commands
from tests.support.servers.receivers import http_receiver
from tiering.backup import open_catalogue
from tiering.embedded.processes import ServerCommand, is_listening, spawn, stop_process
from tiering.model.backup import StoreName
from tiering.settings import RecoverySettings

POLICY = Path(__file__).with_name("policy")
MANIFESTS = "infra/kubernetes"
COMPONENT = f"{MANIFESTS}/policy"
KUSTOMIZATION = f"{MANIFESTS}/kustomization.yaml"
BACKUP_S3_PORT = 8333
WEBHOOK_PORT = 8080
IN_WORKER = "kubectl -n tiering exec deploy/worker --"
RETURNS = "  returns: {class: shop, time_column: ts, key: [id, ts], unit: 1d, schema: returns.sql}\n"
MISTYPED_TABLE = "  typo: {class: shop, table: public.typo, time_column: ts, key: [id], unit: 1d}\n"
HOLD_UP_MOVES = """
cursor.execute("SET application_name = 'hold up'; BEGIN; LOCK TABLE tiering.unit IN SHARE MODE; SELECT pg_sleep(3600)")
"""

APPLY, DOCTOR, *_WITH_SHIPPED_POLICY = read_commands(GUIDE, "Deploy")
MAKE_ENV, *CREATE_SECRET = read_commands(GUIDE, "Write the settings")
*CREATE_STORES, AWAIT_STORES = read_commands(GUIDE, "The example servers")
*STOP, FENCE, AWAIT_FENCE = read_commands(RUNBOOK, "1. Stop")
RECOVER, AWAIT_RECOVERY = read_commands(RUNBOOK, "2. Recover")


@pytest.fixture(scope="module")
def host() -> Host:
    engine = Engine.inherit()
    engine.environment |= {name: value for name, value in os.environ.items() if name.startswith("KUBE")}
    return Host(engine, "checkout", alias="set -o pipefail")


@pytest.fixture(scope="module")
def twin(host: Host) -> Twin:
    return Twin(host)


@pytest.fixture(scope="module", autouse=True)
def backup_server(host: Host) -> Iterator[dict[str, str]]:
    """An S3 server outside the cluster. Yields the settings that lead to it."""
    address = os.environ[HOST_ADDRESS]
    directory = host.checkout.with_name("backups")
    directory.mkdir(exist_ok=True)
    key_file = directory / "key"
    if not key_file.exists():
        key_file.write_text(secrets.token_hex(16))
    command = [Path(sys.executable).with_name("weed"), "mini", f"-dir={directory}", f"-ip={address}"]
    command += [f"-ip.bind={address}", "-master.telemetry=false", "-s3.autoCreateBucket=false", "-admin.ui=false"]
    keys = {"AWS_ACCESS_KEY_ID": "backups", "AWS_SECRET_ACCESS_KEY": key_file.read_text()}
    server = spawn(ServerCommand("weed", command, host.engine.directory / "backups.log", keys, directory))
    try:
        poll(lambda: is_listening(server, BACKUP_S3_PORT), "the backups' server", 1)
        yield {
            "TIERING_BACKUP_S3_URL": f"http://{address}:{BACKUP_S3_PORT}",
            "TIERING_BACKUP_S3_ACCESS_KEY": keys["AWS_ACCESS_KEY_ID"],
            "TIERING_BACKUP_S3_SECRET_KEY": keys["AWS_SECRET_ACCESS_KEY"],
        }
    finally:
        stop_process(server, signal.SIGTERM, 30)


@pytest.fixture(scope="module", autouse=True)
def notifications() -> Iterator[list[dict[str, Any]]]:
    with http_receiver(address=(os.environ[HOST_ADDRESS], WEBHOOK_PORT)) as (_, posts):
        yield posts
    print("\nnotifications:", *(post["title"] for post in posts), sep="\n  ")


@pytest.fixture(autouse=True)
def _save_logs(host: Host, request: pytest.FixtureRequest) -> Iterator[None]:
    print(f"\n== {request.node.name}")
    yield
    logs = "kubectl -n tiering logs -l app.kubernetes.io/part-of=tiering --prefix --tail=-1"
    host.attempt(f"(kubectl get pods,events -A; {logs}) > {host.engine.directory}/{request.node.name}.log")


def edit(host: Host, file: str, old: str, new: str) -> None:
    path = host.checkout / file
    assert old in path.read_text(), f"{file} has no {old!r}"
    path.write_text(path.read_text().replace(old, new))


def follow(host: Host, page: str, heading: str) -> str:
    return host.run("\n".join(read_commands(page, heading)))


def read_pods(host: Host, *names: str) -> dict[str, dict[str, Any]]:
    """Return the status of each pod of these deployments, by the pod's name."""
    selector = f"app.kubernetes.io/name in ({', '.join(names)})"
    pods = json.loads(host.run(f"kubectl -n tiering get pods -l '{selector}' -o json"))["items"]
    return {pod["metadata"]["name"]: pod["status"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}


def list_ready(host: Host, *names: str) -> set[str]:
    pods = read_pods(host, *names)
    return {name for name in pods if any(container["ready"] for container in pods[name].get("containerStatuses", []))}


def request_prefect(host: Host, *arguments: object) -> Any:
    code = "import json\nfrom tiering.settings import require_prefect_server\n"
    return run_python(host, f"{code}print(json.dumps(require_prefect_server().request(*{arguments!r})))")


def run_deployment(host: Host, name: str) -> None:
    assert "Completed" in host.run(f"{IN_WORKER} prefect deployment run '{name}' --watch --watch-interval 3")


def move(host: Host) -> None:
    run_deployment(host, "hot-to-warm/shop")
    run_deployment(host, "warm-to-cold/shop")


def prepare_checkout(host: Host, image: str) -> None:
    """Enter the image, and shrink the requests until the pods fit on one small node."""
    name, tag = image.split(":")
    edit(host, KUSTOMIZATION, f"newTag: {IMAGE.split(':')[1]}}}", f"newName: {name}, newTag: {tag}}}")
    # Together with the stand-ins' requests, the pods then fill the local node's two CPUs exactly.
    edit(host, f"{MANIFESTS}/base/worker.yaml", "cpu: 500m", "cpu: 300m")
    edit(host, f"{MANIFESTS}/stores/postgres.yaml", "instances: 2", "instances: 1")
    edit(host, f"{MANIFESTS}/stores/postgres.yaml", "{cpu: 1}", "{cpu: 300m}")
    edit(host, f"{MANIFESTS}/stores/mongo.yaml", "members: 3", "members: 1")
    edit(host, f"{MANIFESTS}/stores/mongo.yaml", "cpu: 500m", "cpu: 100m")
    if HAS_OPERATORS in os.environ:  # kind's own pods, CloudNativePG and MongoDB's agent request 1,550m more
        edit(host, f"{MANIFESTS}/base/worker.yaml", "cpu: 300m", "cpu: 50m")
        edit(host, f"{MANIFESTS}/prefect/server.yaml", "cpu: 500m", "cpu: 50m")


def create_secrets_and_stores(host: Host, stores: str) -> None:
    commands = [line for line in CREATE_STORES if HAS_OPERATORS in os.environ or not line.startswith("helm ")]
    script = "\n".join([*CREATE_SECRET, *commands])
    script = script.replace("helm install ", "helm install --set operator.resources.requests.cpu=50m ")
    host.run(script.replace(f"-k {MANIFESTS}/stores", f"-k {MANIFESTS}/{stores}"))


def test_install(host: Host, twin: Twin, backup_server: dict[str, str]) -> None:
    host.clone()
    twin.clear()
    prepare_checkout(host, IMAGE)
    host.run(MAKE_ENV)
    settings = backup_server | {"TIERING_NOTIFY_URLS": f"json://{os.environ[HOST_ADDRESS]}:{WEBHOOK_PORT}/"}
    with host.env_file.open("a") as file:
        file.writelines(f"{name}={value}\n" for name, value in settings.items())
    create_secrets_and_stores(host, "stores")
    host.run(AWAIT_STORES)

    shutil.copytree(POLICY, host.checkout / COMPONENT, dirs_exist_ok=True)
    files, components = re.findall(r"```yaml\n *((?:files|components): .*)\n```", (host.checkout / GUIDE).read_text())
    edit(host, f"{COMPONENT}/kustomization.yaml", "files: [policies.yaml]", files)
    edit(host, KUSTOMIZATION, "components: [prefect]", components)
    host.run(APPLY)

    pods = read_pods(host, "worker", "services")
    assert [pod["containerStatuses"][0]["restartCount"] for pod in pods.values()] == [0, 0, 0]


def test_doctor(host: Host) -> None:
    assert "a lost disk loses both" not in host.run(DOCTOR)
    on_example_server = "env -u TIERING_BACKUP_S3_URL -u TIERING_BACKUP_S3_ACCESS_KEY -u TIERING_BACKUP_S3_SECRET_KEY"
    assert "a lost disk loses both" in host.attempt(f"{IN_WORKER} {on_example_server} tiering doctor --json").stdout


def test_move_and_back_up(host: Host, twin: Twin) -> None:
    for tier in ("cold", "warm", "hot"):
        twin.write(tier)
    move(host)
    twin.compare()
    for store in ("postgresql", "mongodb", "lake"):
        run_deployment(host, f"backup/{store}-full")


def test_deleted_worker(host: Host, twin: Twin) -> None:
    twin.write("warm")
    host.checkout.with_name("lock.py").write_text(DRIVERS + HOLD_UP_MOVES)
    holders = "FROM pg_stat_activity WHERE application_name = 'hold up'"
    with host.start("kubectl -n tiering exec -i deploy/services -- python - < ../lock.py") as holder:
        try:
            find_lock = f'{DRIVERS}cursor.execute("SELECT {holders}")\nprint(cursor.rowcount)'
            poll(lambda: run_python(host, find_lock), "the lock")
            deployment = request_prefect(host, "GET", "/deployments/name/hot-to-warm/shop")
            run = request_prefect(host, "POST", f"/deployments/{deployment['id']}/create_flow_run", {})
            path = f"/flow_runs/{run['id']}"
            poll(lambda: request_prefect(host, "GET", path)["state_type"] == "RUNNING", "the move")
            worker = request_prefect(host, "GET", path)["labels"]["prefect.worker.name"]
            [pod] = [name for name in read_pods(host, "worker") if name in worker]
            host.run(f"kubectl -n tiering delete pod {pod}")
            state = request_prefect(host, "GET", path)["state"]
        finally:
            run_python(host, f'{DRIVERS}cursor.execute("SELECT pg_terminate_backend(pid) {holders}")\nprint("null")')
            holder.communicate()
    assert (state["type"], state["message"]) == ("CRASHED", "The worker exited before the run finished.")
    run_deployment(host, "hot-to-warm/shop")
    twin.compare()
    host.run("kubectl -n tiering rollout status deploy/worker")


def test_changed_policy(host: Host) -> None:
    policy = host.checkout / COMPONENT / "policies.yaml"
    policy.write_text(policy.read_text() + RETURNS)
    edit(host, f"{COMPONENT}/policies.yaml", "expire/shop: off", "expire/shop: 7 3 29 2 *")
    policy.with_name("returns.sql").write_text((POLICY / "orders.sql").read_text().replace("orders", "returns"))
    edit(host, f"{COMPONENT}/kustomization.yaml", "orders.sql", "orders.sql, returns.sql")
    follow(host, GUIDE, "Change the policy")

    [schedule] = request_prefect(host, "GET", "/deployments/name/expire/shop")["schedules"]
    assert schedule["schedule"]["cron"] == "7 3 29 2 *"
    run = f"{IN_WORKER} prefect deployment run hot-to-warm/shop -p dataset=returns --watch --watch-interval 3"
    assert "Completed" in host.run(run)
    assert "than the policy has" not in host.run(f"{DOCTOR} --json")
    run_deployment(host, "backup/configuration-full")


def test_broken_rollout(host: Host) -> None:
    healthy = list_ready(host, "prefect", "worker", "services")
    assert len(healthy) == 4
    edit(host, KUSTOMIZATION, "newTag: ", "newTag: mistyped-")
    refused = host.attempt(APPLY)
    edit(host, KUSTOMIZATION, "newTag: mistyped-", "newTag: ")
    assert (refused.returncode, "cannot pull the image" in refused.stderr) == (1, True), refused
    assert list_ready(host, "prefect", "worker", "services") == healthy

    edit(host, KUSTOMIZATION, "[prefect, policy]", "[prefect]")
    refused = host.attempt(APPLY)
    edit(host, KUSTOMIZATION, "[prefect]", "[prefect, policy]")
    assert (refused.returncode, "Add `policy`" in refused.stderr) == (1, True), refused

    edit(host, f"{COMPONENT}/policies.yaml", RETURNS, RETURNS + MISTYPED_TABLE)
    refused = host.attempt(APPLY)
    edit(host, f"{COMPONENT}/policies.yaml", MISTYPED_TABLE, "")
    assert (refused.returncode, "no such table" in refused.stderr) == (1, True), refused
    assert "will try again" not in refused.stderr
    assert list_ready(host, "prefect", "worker", "services") == healthy

    edit(host, f"{COMPONENT}/policies.yaml", "hot_to_warm: 7d", "hot_to_warm: 7 parsecs")
    refused = host.attempt(APPLY)
    assert (refused.returncode, "7 parsecs" in refused.stderr) == (1, True), refused
    assert list_ready(host, "prefect", "worker", "services") == healthy

    # Without the script, the rollout fails too, and one worker stays.
    host.run(f"kubectl apply -k {MANIFESTS} -l app.kubernetes.io/name=worker")

    def has_exited() -> bool:
        statuses = [status for pod in read_pods(host, "worker").values() for status in pod.get("containerStatuses", [])]
        return any(status["lastState"].get("terminated", {}).get("exitCode") == 3 for status in statuses)

    poll(has_exited, "the new worker to refuse its policy")
    assert host.attempt("kubectl -n tiering rollout status deploy/worker --timeout=5s").returncode == 1
    assert len(list_ready(host, "worker") & healthy) == 1


def test_stopped_services(host: Host, notifications: list[dict[str, Any]]) -> None:
    run_deployment(host, "log-gaps/all")
    assert "MonitorSilent" not in str(notifications)
    host.run("kubectl -n tiering scale deploy/services --replicas=0")
    host.run("kubectl -n tiering wait --for=delete pods -l app.kubernetes.io/name=services --timeout=5m")
    assert host.attempt(f"{IN_WORKER} prefect deployment run log-gaps/all --watch --watch-interval 3").returncode
    assert "MonitorSilent" in [post["title"] for post in notifications]


def test_changed_setting(host: Host) -> None:
    """The same deployment corrects the broken policy, and starts `services` again."""
    edit(host, f"{COMPONENT}/policies.yaml", "7 parsecs", "7d")
    with host.env_file.open("a") as file:
        file.write("TIERING_FAN_OUT=3\n")
    follow(host, GUIDE, "Change a setting")
    pods = list_ready(host, "worker", "services")
    assert len(pods) == 3
    for pod in pods:
        assert host.run(f"kubectl -n tiering exec {pod} -- printenv TIERING_FAN_OUT") == "3\n"


def test_upgrade(host: Host, twin: Twin) -> None:
    """At first no node accepts new pods. The script says so, and continues when one does."""
    edit(host, KUSTOMIZATION, f"newTag: {IMAGE.split(':')[1]}}}", f"newTag: {NEXT_IMAGE.split(':')[1]}}}")
    host.run("kubectl cordon -l kubernetes.io/os=linux")
    with host.start(APPLY) as upgrade:
        assert upgrade.stderr
        explanation = next((line for line in upgrade.stderr if "waiting for a node" in line), "")
        host.run("kubectl uncordon -l kubernetes.io/os=linux")
        output = upgrade.communicate()
    assert ("were unschedulable" in explanation, upgrade.returncode) == (True, 0), (explanation, output)
    images = host.run("kubectl -n tiering get deployments -o jsonpath='{..containers[*].image}'")
    assert images.split() == [NEXT_IMAGE] * 3
    assert len(list_ready(host, "prefect", "worker", "services")) == 4
    twin.compare()


def wait_for_archives(host: Host) -> None:
    """Wait for two more uploads of WAL and oplog. A loss may cost the last writes, which the twin would miss."""
    catalogue = open_catalogue(RecoverySettings(_env_file=host.env_file))
    after = datetime.now(UTC) + timedelta(seconds=5)  # a recovery ends at a heartbeat

    def count_uploads(store: StoreName) -> int:
        return sum(log.stored_at > after for log in catalogue.logs(store, "main"))

    poll(lambda: min(count_uploads(StoreName.POSTGRESQL), count_uploads(StoreName.MONGODB)) >= 2, "the archivers")


def stop_for_recovery(host: Host) -> None:
    file = host.checkout / KUSTOMIZATION
    file.write_text(re.sub(r"(?m)^(components: .*)\]", r"\1, recovery]", file.read_text()))
    host.run("\n".join(STOP))


def finish_recovery(host: Host, twin: Twin, began_at: float) -> None:
    """Start Tiering again, and check the data, a drill and the next move."""
    finish, *start = read_commands(RUNBOOK, "4. Finish")
    host.run(finish)
    edit(host, KUSTOMIZATION, ", recovery]", "]")
    host.run("\n".join(start))
    print(f"recovered in {time.monotonic() - began_at:.0f} s")
    twin.compare()
    print(host.run(f"{IN_WORKER} tiering drill --tier 1"))
    twin.write("cold")
    move(host)
    twin.compare()


def test_damaged_database(host: Host, twin: Twin) -> None:
    twin.write("hot")
    wait_for_archives(host)
    postgres = "kubectl -n tiering-stores get pods -l cnpg.io/cluster=postgres -o name"
    pod = host.run(postgres).strip()
    damage = "rm -r $PGDATA/global; kill -QUIT $(head -n 1 $PGDATA/postmaster.pid)"
    host.attempt(f"kubectl -n tiering-stores exec {pod} -- sh -c '{damage}'")  # the shell may end with the container
    host.run("kubectl -n tiering-stores wait --for=condition=Ready=false cluster/postgres --timeout=10m")

    began_at = time.monotonic()
    stop_for_recovery(host)
    host.run(f"{FENCE}\n{AWAIT_FENCE}")
    host.run(f"{RECOVER}\n{AWAIT_RECOVERY}")
    follow(host, RUNBOOK, "3. Replace the Cluster")
    finish_recovery(host, twin, began_at)


def test_lost_cluster(host: Host, twin: Twin) -> None:
    """Every namespace, volume and file of the installation is lost. The node and its images stay."""
    run_deployment(host, "backup/lake-full")
    run_deployment(host, "backup/configuration-full")
    twin.write("hot")
    wait_for_archives(host)
    old_env = host.env
    policy_files = {file.name: file.read_text() for file in (host.checkout / COMPONENT).glob("*")}
    del policy_files["kustomization.yaml"]
    host.run("kubectl delete namespace tiering tiering-stores")
    host.clone()

    began_at = time.monotonic()
    kit = [f"export {name}='{value}'\n" for name, value in old_env.items() if name.startswith("TIERING_BACKUP_")]
    host.checkout.with_name("kit").write_text("".join(kit))  # keeps the keys out of the arguments and the log
    [make_env] = re.findall(r"`(python3 infra/make_env.py [^`]+)`", (host.checkout / RUNBOOK).read_text())
    host.run(f". ../kit\nPATH={Path(sys.executable).parent}:$PATH\n{make_env}")
    assert not [name for name in old_env if host.env.get(name) != old_env[name]]
    assert {name: (host.checkout / COMPONENT / name).read_text() for name in policy_files} == policy_files

    prepare_checkout(host, NEXT_IMAGE)
    create_secrets_and_stores(host, "recovered-stores")
    stop_for_recovery(host)
    host.run(f"{RECOVER} --into mongodb=env:TIERING_HOT_MONGO_URL\n{AWAIT_RECOVERY}")
    host.run(AWAIT_STORES)
    finish_recovery(host, twin, began_at)
