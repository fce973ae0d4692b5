"""Have Prefect's Kubernetes worker build the Job of a flow run: `exporting.py < pool.json`. Needs prefect-kubernetes.

Prints what the worker sends to the cluster, which is simulated by a small server that echoes the Job.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from uuid import uuid4

from prefect.client.orchestration import PrefectClient
from prefect.client.schemas.objects import Flow, FlowRun
from prefect_kubernetes.credentials import KubernetesClusterConfig
from prefect_kubernetes.worker import KubernetesWorker, KubernetesWorkerJobConfiguration

TAKEN: list[tuple[str, dict[str, Any]]] = []


class Cluster(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        TAKEN.append((self.path, json.loads(body)))
        self.send_response(201)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def describe_access(port: int) -> KubernetesClusterConfig:
    access = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{port}"}}],
        "users": [{"name": "test", "user": {}}],
    }
    return KubernetesClusterConfig(config=access, context_name="test")


async def export(pool: dict[str, Any], job_variables: dict[str, Any], port: int) -> None:
    flow = Flow(id=uuid4(), name="warm-to-cold")
    run = FlowRun(id=uuid4(), name="dapper-heron", flow_id=flow.id)
    client = PrefectClient("http://127.0.0.1:9/api")  # receives no request
    job = await KubernetesWorkerJobConfiguration.from_template_and_values(pool, job_variables, client=client)
    job.prepare_for_flow_run(run, flow=flow)
    job.cluster_config = describe_access(port)
    await KubernetesWorker("exports").run(run, job)


with HTTPServer(("127.0.0.1", 0), Cluster) as cluster:
    threading.Thread(target=cluster.serve_forever, daemon=True).start()
    asyncio.run(export(**json.load(sys.stdin), port=cluster.server_port))
    cluster.shutdown()
print(json.dumps(TAKEN))
