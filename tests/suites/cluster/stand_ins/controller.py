"""Stand-ins for a storage provisioner, CloudNativePG and the MongoDB operator, for a node without a registry.

A claim gets a directory, whose size is not enforced. A `Cluster` or a `MongoDBCommunity` gets one real server. Fencing
removes the server's pod, whereas CloudNativePG keeps the pod and stops PostgreSQL in it.
"""

from __future__ import annotations

import json
import os
import shutil
import ssl
import time
import traceback
import urllib.request
from functools import cache
from pathlib import Path
from typing import Any

import yaml

Resource = dict[str, Any]

HERE = Path(__file__).parent
VOLUMES = Path("volumes").absolute()
STORES = "namespaces/tiering-stores"
CLUSTERS = f"apis/postgresql.cnpg.io/v1/{STORES}/clusters"
REPLICA_SETS = f"apis/mongodbcommunity.mongodb.com/v1/{STORES}/mongodbcommunity"
STATEFUL_SETS = f"apis/apps/v1/{STORES}/statefulsets"
ANY_NODE = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
POLL_SECONDS = 3

_applied: dict[str, Resource] = {}


@cache
def open_api() -> urllib.request.OpenerDirector:
    tls = ssl.create_default_context(cafile="pki/ca.crt")
    tls.load_cert_chain("pki/admin.crt", "pki/admin.key")
    return urllib.request.build_opener(urllib.request.HTTPSHandler(context=tls))


def request(path: str, method: str = "GET", body: object = None, media_type: str = "json") -> Resource:
    url = f"https://{os.environ['NODE_IP']}:6443/{path}"
    data = None if body is None else json.dumps(body).encode()
    with open_api().open(
        urllib.request.Request(url, data, {"Content-Type": f"application/{media_type}"}, method=method)
    ) as response:
        return json.load(response)


def apply(collection: str, resource: Resource) -> Resource:
    path = f"{collection}/{resource['metadata']['name']}?fieldManager=stand-in&force=true"
    return request(path, "PATCH", resource, "apply-patch+yaml")


def provide_volumes() -> None:
    for volume in request("api/v1/persistentvolumes")["items"]:
        is_released = volume["status"].get("phase") in ("Released", "Failed")
        if is_released and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            shutil.rmtree(VOLUMES / volume["metadata"]["name"], ignore_errors=True)
            request(f"api/v1/persistentvolumes/{volume['metadata']['name']}", "DELETE")
    for claim in request("api/v1/persistentvolumeclaims")["items"]:
        directory = VOLUMES / f"pv-{claim['metadata']['uid']}"
        if claim["status"].get("phase") == "Pending":
            (directory / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)  # as on a new disk
            spec = {
                "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"],
                "storageClassName": "local",
                "local": {"path": str(directory)},
                "nodeAffinity": {"required": ANY_NODE},
                "persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {key: claim["metadata"][key] for key in ("name", "namespace", "uid")},
            }
            header = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": directory.name}}
            apply("api/v1/persistentvolumes", header | {"spec": spec})


@cache
def read_server(name: str) -> str:
    """Return the stateful set and the service of a server as JSON, with its script as the command."""
    stateful_set, service = yaml.safe_load_all((HERE / f"{name}.yaml").read_text())
    script = (HERE / f"{name}.sh").read_text()
    stateful_set["spec"]["template"]["spec"]["containers"][0]["command"] = ["bash", "-ec", script]
    return json.dumps([stateful_set, service])


def run_server(owner: Resource, variables: dict[str, str], replicas: int = 1) -> bool:
    """Create or update the server of a custom resource, and return whether it is ready."""
    name = owner["metadata"]["name"]
    stateful_set, service = json.loads(read_server(name))
    reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": name}
    reference |= {"uid": owner["metadata"]["uid"], "blockOwnerDeletion": True}
    for resource in (stateful_set, service):
        resource["metadata"]["ownerReferences"] = [reference]
    stateful_set["spec"]["replicas"] = replicas
    [container] = stateful_set["spec"]["template"]["spec"]["containers"]
    container["env"] += [{"name": variable, "value": value} for variable, value in variables.items()]
    if _applied.get(name) != stateful_set:  # applying costs the API server far more than reading
        apply(f"api/v1/{STORES}/services", service)
        apply(STATEFUL_SETS, stateful_set)
        _applied[name] = stateful_set
    return bool(request(f"{STATEFUL_SETS}/{name}")["status"].get("readyReplicas"))


def list_live(collection: str) -> list[Resource]:
    return [resource for resource in request(collection)["items"] if "deletionTimestamp" not in resource["metadata"]]


def run_postgres() -> None:
    for cluster in list_live(CLUSTERS):
        spec = cluster["spec"]
        [role] = spec["managed"]["roles"]
        sources = [source["connectionParameters"] for source in spec.get("externalClusters", [])]
        variables = {
            "PARAMETERS": "\n".join(f"{key} = '{value}'" for key, value in spec["postgresql"]["parameters"].items()),
            "RULES": "\n".join(spec["postgresql"]["pg_hba"]),
            "IN_ROLES": ", ".join(role["inRoles"]),
            "COPY_FROM": " ".join(f"{key}={value}" for source in sources for key, value in source.items()),
        }
        is_fenced = cluster["metadata"].get("annotations", {}).get("cnpg.io/fencedInstances") == '["*"]'
        is_ready = run_server(cluster, variables, 0 if is_fenced else 1)
        status = {"conditions": [{"type": "Ready", "status": str(is_ready)}]}
        if cluster.get("status") != status:
            request(f"{CLUSTERS}/postgres/status", "PATCH", {"status": status}, "merge-patch+json")


def run_mongo() -> None:
    for replica_set in list_live(REPLICA_SETS):
        spec = replica_set["spec"]
        [container] = spec["statefulSet"]["spec"]["template"]["spec"]["containers"]
        variables = {variable["name"]: variable["value"] for variable in container["env"]}
        variables["ROLES"] = " ".join(role["name"] for role in spec["users"][0]["roles"])
        status = {"phase": "Running" if run_server(replica_set, variables) else "Pending"}
        if replica_set.get("status") != status:
            request(f"{REPLICA_SETS}/mongo/status", "PATCH", {"status": status}, "merge-patch+json")


if __name__ == "__main__":
    while True:
        time.sleep(POLL_SECONDS)
        for step in (provide_volumes, run_postgres, run_mongo):
            try:
                step()
            except OSError:  # such as a namespace that is being deleted; the next round tries again
                traceback.print_exc()
