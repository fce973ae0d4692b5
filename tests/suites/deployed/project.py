"""The installation of one case: its workers, its deployments on a shared Prefect server, and the plain twin."""

from __future__ import annotations

import itertools
import re
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

from dotenv import dotenv_values

from tests.suites.deployed.sources import Files
from tests.suites.faults.power_cuts import CrashableInstallation
from tests.support.setups.installation import Installation
from tiering.config.prefect_api import PrefectServer
from tiering.policy.parser import parse_policies

CREATE_TWIN = "CREATE TABLE twin (dataset text, id bigint, at timestamptz)"


class DeployedProject(CrashableInstallation):
    """Attributes:
    row_datasets: the names of the tables and collections.
    completed: the deployments of which the test has completed a run.
    """

    def __init__(self, directory, case, settings, prefect_client):
        super().__init__(directory)
        self.case = case
        self.policies = parse_policies(case.policy, "policies.yaml")
        self.row_datasets = {source.name for source in case.sources if not isinstance(source, Files)}
        self.files_bucket = settings.files_bucket if settings else "tiering-files"
        self.completed = set()
        self._row_ids = itertools.count(1)
        if settings:
            Installation.configured(settings.model_copy(update={"scratch_dir": self.scratch}), directory)
            if case.lake != "s3":
                lake = settings.lake if case.lake == "azure" else directory / "冷 lake"
                lines = re.sub(r"(?m)^TIERING_(S3_\w+|\w+_BUCKET|LAKE)=.*\n", "", (directory / ".env").read_text())
                (directory / ".env").write_text(f"{lines}TIERING_LAKE='{lake}'\n")
            self.environment |= dotenv_values(directory / ".env")  # `up` starts no server whose URL is exported
        for name, text in {"policies.yaml": case.policy, **case.files}.items():
            (directory / "deployments" / name).write_text(text)
        self.prefect_client = prefect_client
        self.environment |= {"PREFECT_API_URL": prefect_client["PREFECT_API_URL"], "PREFECT_WORKER_QUERY_SECONDS": "1"}
        self.api = PrefectServer(prefect_client)

    def install(self):
        self.sql(f"SET search_path = public; {self.case.tables} {CREATE_TWIN}")
        self.ok("policies", "lint")
        self.ok("install")

    def deployments(self):
        """List the names of the deployments on the server."""
        flows = {flow["id"]: flow["name"] for flow in self.api.read_all("flows")}
        return sorted(f"{flows[entry['flow_id']]}/{entry['name']}" for entry in self.api.read_all("deployments"))

    def run_deployment(self, name, meanwhile=lambda run: None, **parameters):
        """Let the worker run a deployment, which must end as Completed."""
        run = self.submit(name, **parameters)
        meanwhile(run)
        self.complete(run)
        self.completed.add(name)
        print(f"{name}: {self.state(run)['message']}")

    def write(self, at, datasets=None):
        """Add a row to the twin, and to these datasets or else to all."""
        row_id = next(self._row_ids)
        for source in self.case.sources:
            if datasets is None or source.name in datasets:
                for _ in range(source.copies):
                    source.write(self, row_id, at)
                    self.sql("INSERT INTO twin VALUES (%s, %s, %s)", (source.name, row_id, at))

    def compare_with_twin(self):
        for source in self.case.sources:
            expected = self.sql("SELECT id, at FROM twin WHERE dataset = %s ORDER BY id", (source.name,))
            assert sorted(source.read(self)) == expected, f"{source.name} differs from its twin"

    def ledger(self, statement, parameters=None):
        return self.sql(statement, parameters, database="warm")

    def datasets_in(self, table, at, condition="true"):
        """Return the datasets that have a matching row for this time in a table of the ledger."""
        statement = f"SELECT dataset FROM tiering.{table} WHERE tstzrange(begin_at, end_at) @> %s AND {condition}"
        return {name for (name,) in self.ledger(statement, (at,))}


@contextmanager
def deployed(case, settings, prefect_client):
    """Run `tiering up` and `tiering install`. Afterwards, leave the Prefect server to the next case."""
    with tempfile.TemporaryDirectory(prefix="tiering-deployed-") as directory:
        project = DeployedProject(Path(directory), case, settings, prefect_client)
        with closing(project.api):
            try:
                project.run("up")
                project.install()
                yield project
            finally:
                project.run("down")
                for kind in ("automations", "flow_runs", "deployments"):
                    for entry in project.api.read_all(kind):
                        project.api.request("DELETE", f"/{kind}/{entry['id']}")
