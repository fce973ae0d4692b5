"""A real Kubernetes API server without nodes or operators: it stores resources and checks permissions."""

from __future__ import annotations

import secrets
import shutil
import signal
import ssl
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import yaml

from tests.support.servers.etcd import run_server, start_etcd
from tests.support.wait import wait_until
from tiering.embedded.certificates import make_certificate
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import chown_to_nobody

APISERVER = shutil.which("kube-apiserver")
NAMESPACE = "tiering-stores"
USERS = {"admin": "admin,1,system:masters", "east": "system:serviceaccount:tiering:operators,2", "stranger": "nobody,3"}
"""For each context, its line in the server's token file."""

PLURALS = {"PodMetrics": "pods"}


class ApiServer:
    """An administrator client; `kubeconfig` has a context for each of `USERS`."""

    def __init__(self, client, kubeconfig):
        self.client = client
        self.kubeconfig = kubeconfig

    def has(self, path):
        with suppress(httpx.HTTPError):
            return self.client.get(path).is_success
        return False

    def define(self, api_version, kind):
        """Create a custom resource definition that accepts any content."""
        group, version = api_version.split("/")
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": _plural(kind)}}
        metadata = {"name": f"{_plural(kind)}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}}
        definition = {"metadata": metadata, "spec": spec | {"versions": versions}}
        self.client.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", json=definition).raise_for_status()
        wait_until(lambda: self.has(f"/apis/{api_version}/{_plural(kind)}"), f"{kind} is served")

    def create(self, document):
        """Create or replace a resource; return its path."""
        folder = f"/apis/{document['apiVersion']}/namespaces/{NAMESPACE}/{_plural(document['kind'])}"
        self.client.delete(path := f"{folder}/{document['metadata']['name']}")
        answer = self.client.post(folder, json=document)
        assert answer.is_success, answer.text
        return path

    def patch(self, path, **keys):
        self.client.patch(path, json=keys, headers={"Content-Type": "application/merge-patch+json"}).raise_for_status()

    def spec(self, path):
        return self.client.get(path).json()["spec"]


def _plural(kind):
    return PLURALS.get(kind, f"{kind.lower()}s")


@contextmanager
def open_apiserver():
    with ExitStack() as until_end:
        home = Path(until_end.enter_context(tempfile.TemporaryDirectory(prefix="tiering-apiserver-")))
        tokens = {name: secrets.token_hex() for name in USERS}
        (home / "tokens").write_text("".join(f"{tokens[name]},{user}\n" for name, user in USERS.items()))
        for name, text in zip(("crt", "key"), make_certificate("kubernetes"), strict=True):
            (home / name).write_text(text)
        chown_to_nobody([home, *home.iterdir()])
        etcd = start_etcd(until_end, home)
        port = choose_port(set())
        url = f"https://127.0.0.1:{port}"
        options = f"""--etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
            --endpoint-reconciler-type=none --tls-cert-file=crt --tls-private-key-file=key --token-auth-file=tokens
            --service-account-issuer={url} --service-account-key-file=crt --service-account-signing-key-file=key
            --authorization-mode=RBAC"""
        run_server(until_end, home, APISERVER, *options.split(), ended_by=signal.SIGKILL)
        kubeconfig = {
            "clusters": [{"name": "one", "cluster": {"server": url, "certificate-authority": "crt"}}],
            "users": [{"name": name, "user": {"token": token}} for name, token in tokens.items()],
            "contexts": [{"name": name, "context": {"cluster": "one", "user": name}} for name in tokens],
            "current-context": "admin",
        }
        (home / "kubeconfig").write_text(yaml.safe_dump(kubeconfig))
        trust = ssl.create_default_context(cafile=home / "crt")
        login = {"Authorization": f"Bearer {tokens['admin']}"}
        client = until_end.enter_context(httpx.Client(base_url=url, verify=trust, headers=login, timeout=120))
        server = ApiServer(client, home / "kubeconfig")
        wait_until(lambda: server.has("/readyz"), "the API server is ready")
        client.post("/api/v1/namespaces", json={"metadata": {"name": NAMESPACE}}).raise_for_status()
        yield server
