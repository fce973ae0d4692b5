"""Our side of docs/runbooks/kubernetes.md: the pod's program and commands, with pg_basebackup as the operator."""

import re
import subprocess
import sys
from contextlib import contextmanager

import psycopg2
import pytest
import yaml
from dotenv import set_key
from pydantic import SecretStr
from pymongo import MongoClient

from tests.infra.checkers import INFRA, run
from tests.infra.manifests import MANIFESTS, documents
from tests.recovery.sites import CLASSES, write_policy
from tests.support.servers.operator_postgres import OperatorServer
from tests.support.setups.archived import streaming
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation, days_ago
from tests.support.setups.small_vault import open_catalogue
from tests.support.wait import wait_until
from tiering.backup.mongo.restore import restore_server
from tiering.backup.mongo.take import take_mongo_backup
from tiering.embedded import find_postgres_bin, scratch_mongo
from tiering.embedded.ports import choose_port

pytestmark = pytest.mark.slow

RUNBOOK = INFRA.parent / "docs/runbooks/kubernetes.md"
PROTECTION = """
backup_strategy:
  postgresql: {full: every 6h, log: continuous, retention: 30d}
disaster_recovery:
  tiers:
    1: {components: [postgresql_primary], rto: 4h, rpo: 4h}
"""


@contextmanager
def recovery_pod(site, volume, port):
    """Run the container's command, with `volume` as its /tmp. Yield its readiness probe."""
    [deployment] = [document for document in documents("recovery") if document["kind"] == "Deployment"]
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    places = {"/tmp": volume, "/etc": MANIFESTS, "*": "127.0.0.1", "5432": port, "python": sys.executable}

    def localize(words):
        return [re.sub("|".join(map(re.escape, places)), lambda found: str(places[found[0]]), word) for word in words]

    def is_ready():
        assert process.poll() is None
        return subprocess.call(localize(container["readinessProbe"]["exec"]["command"])) == 0

    with site.entered():
        process = subprocess.Popen(localize(container["command"]))
    with process:
        try:
            yield is_ready
        finally:
            process.terminate()
    assert process.returncode == 0


def test_a_cluster_is_copied_from_the_recovery_pod_and_has_no_gap(fresh_settings, tmp_path):
    recover, finish = re.findall("exec deploy/recovery -- tiering (.*)", RUNBOOK.read_text())
    with OperatorServer() as cluster:
        cluster.create()
        urls = dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(cluster.url("app")))
        site = Installation.configured(without_mongo(fresh_settings).model_copy(update=urls), tmp_path)
        write_policy(site, "market_bars", CLASSES + PROTECTION)
        site.ok("install")
        with streaming(site):
            site.ok("heartbeat", "--seconds", 1)
            site.ok("backup", "postgresql", "--no-prove")
            site.add_bars(days_ago(1000), 3)
            site.add_bars(NOW, 2)
            site.move("market_bars", "hot-to-warm", "warm-to-cold")
        cluster.lose()
        for name in urls:
            set_key(tmp_path / ".env", f"TIERING_{name.upper()}", cluster.url("app").replace("a-password", "newer"))

        port = choose_port({cluster.port})
        with recovery_pod(site, cluster.directory, port) as is_ready:
            site.ok(*recover.replace("/tmp", str(cluster.directory)).split())
            wait_until(is_ready, "the pod is ready")
            source = f"host=127.0.0.1 port={port} user=app sslmode=disable"
            with pytest.raises(psycopg2.OperationalError, match=r"no pg_hba\.conf entry"):
                psycopg2.connect(source, dbname="postgres", password="newer")
            copy = [find_postgres_bin() / "pg_basebackup", "-D", cluster.data, "-w", "-d", source]
            assert subprocess.call(copy, env={"PGPASSWORD": "a-password"}) == 1
            subprocess.run(copy, env={"PGPASSWORD": "newer"}, check=True)
            cluster.start_pod()
            site.ok(*finish.split())

        assert site.count("market_bars") == 5
        assert site.sql("SELECT current_setting('ssl'), current_setting('autovacuum')") == [("on", "on")]
        with streaming(site):
            site.ok("heartbeat", "--seconds", 2)
        assert site.ok("backups", "--json").json["gaps"] == []
        site.ok("drill", "--tier", 1, "--seed", 1)


def test_the_recovered_cluster_keeps_its_login_and_copies_from_the_service():
    built = run("kubectl", "kustomize", MANIFESTS / "recovered-stores")
    [recovered] = [document["spec"] for document in yaml.safe_load_all(built.stdout) if document["kind"] == "Cluster"]
    [original] = [document["spec"] for document in documents("stores") if document["kind"] == "Cluster"]
    [service] = [document for document in documents("recovery") if document["kind"] == "Service"]
    [source] = recovered["externalClusters"]

    assert recovered["bootstrap"] == {"pg_basebackup": {"source": source["name"], **original["bootstrap"]["initdb"]}}
    assert source["connectionParameters"]["host"] == f"{service['metadata']['name']}.tiering.svc"


def test_the_example_user_of_mongodb_may_restore_over_its_data(tmp_path):
    [[user]] = [document["spec"]["users"] for document in documents("stores") if document["kind"] == "MongoDBCommunity"]
    catalogue = open_catalogue(tmp_path / "vault")
    with scratch_mongo() as root_url, MongoClient(root_url.get_secret_value()) as client:
        client.admin.command("createUser", "example", pwd="password", roles=[role["name"] for role in user["roles"]])
        url = SecretStr(re.sub("//.*@", "//example:password@", root_url.get_secret_value()))
        news = client.trading.create_collection("news", validator={"_id": {"$gt": 0}})
        news.insert_one({"_id": 1})
        take_mongo_backup(catalogue, url, "main", NOW)
        news.insert_one({"_id": 2})
        client.later.news.insert_one({})

        restore_server(catalogue, "latest", url, now=NOW, is_approved=True)

        assert news.distinct("_id") == [1]
