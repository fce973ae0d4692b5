"""Entry point of the pod `exports`: create the work pool from the pod template `export`, then run its worker.

The template is a cluster object so that kustomize sets its image name and tag, as in every other manifest.
"""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any

from tiering.errors import StoreUnavailable
from tiering.settings import require_prefect_server

POOL = "exports"
TEMPLATE = "export"
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
POLL_SECONDS = 3.0
WAIT_SECONDS_MAX = 600.0
KEPT_SECONDS = 300
"""How long a finished Job stays. Its volume lasts as long as its pod, and Prefect has the logs."""


def read_template() -> dict[str, Any]:
    """Fetch the pod template from the Kubernetes API."""
    namespace, token = ((ACCOUNT / name).read_text() for name in ("namespace", "token"))
    place = f"https://kubernetes.default.svc/api/v1/namespaces/{namespace}/podtemplates/{TEMPLATE}"
    asked = urllib.request.Request(place, headers={"Authorization": f"Bearer {token}"})
    trusted = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    # A proxy of the environment cannot reach the cluster's own API.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=trusted))
    with opener.open(asked, timeout=30) as answer:
        return dict(json.load(answer))


def describe_pool(found: dict[str, Any]) -> dict[str, Any]:
    """Convert the pod template to a work pool's base job template, in which each run is a Job."""
    namespace = found["metadata"]["namespace"]
    pod = found["template"]
    # Prefect requires these fields on the pod. Kubernetes defines them only for Jobs and ignores them here.
    pod["spec"] |= {"parallelism": 1, "completions": 1}
    job = {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "generateName": "{{ name }}-",
            "namespace": namespace,
            "labels": "{{ labels }}",
            "annotations": {},
        },
        # Prefect reschedules evicted runs itself, so a Kubernetes retry would run them twice.
        "spec": {"backoffLimit": 0, "ttlSecondsAfterFinished": KEPT_SECONDS, "template": pod},
    }
    names: dict[str, Any] = {"type": "object", "additionalProperties": {"type": "string"}}
    variables = {"name": {"type": "string"}, "command": {"type": "string"}, "env": names, "labels": names}
    values = {name: f"{{{{ {name} }}}}" for name in variables}
    return {
        "variables": {"type": "object", "properties": variables},
        "job_configuration": {**values, "namespace": namespace, "job_manifest": job},
    }


def wait_for_prefect() -> None:
    """Wait until the server responds, because it starts at the same time. After WAIT_SECONDS_MAX, the pod restarts."""
    server = require_prefect_server()
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            server.check()
        except StoreUnavailable as exc:
            if time.monotonic() > deadline:
                sys.exit(str(exc))
            time.sleep(POLL_SECONDS)
        else:
            return


def main() -> None:
    """Create or update the pool, and start the worker."""
    wait_for_prefect()
    file = Path("/tmp/exports.json")
    file.write_text(json.dumps(describe_pool(read_template())))
    pools = ["prefect", "--no-prompt", "work-pool"]
    template = ["--base-job-template", str(file)]
    # Not `create --overwrite`: that would reset a pause or concurrency limit set in the UI.
    if subprocess.run([*pools, "update", POOL, *template], check=False).returncode:
        subprocess.run([*pools, "create", POOL, "--type", "kubernetes", *template], check=True)
    os.execvp("prefect", ["prefect", "worker", "start", "--type", "kubernetes", "--pool", POOL, "--with-healthcheck"])


if __name__ == "__main__":
    main()
