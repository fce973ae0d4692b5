"""A Compose project as its operator sees it."""

import json
import re
from datetime import UTC, datetime, timedelta

from tests.support.setups.installation import Installation


class ComposeInstallation(Installation):
    """Runs commands as the worker's container would."""

    def __init__(self, compose):
        self.compose = compose

    def setting(self, name):
        return self.compose.env[f"TIERING_{name.upper()}"]

    def tiering(self, *words):
        return self.compose.tiering("worker", *map(str, words), "--json")

    def ok(self, *words):
        done = self.tiering(*words)
        assert done.returncode == 0, f"tiering {words}: {done.stderr}{done.stdout}"
        return json.loads(done.stdout)

    def start_stores(self):
        self.compose.up(*self.compose.services["install"]["depends_on"].keys() - {"prefect", "finish-recovery"})

    def findings(self):
        """Return the doctor's limits and problems of the stores."""
        remarks = json.loads(self.tiering("doctor").stdout)["remarks"]
        found = (one for one in remarks if one["verdict"] != "ok" and one["server"] not in ("prefect", "alerts"))
        return {(one["server"], one["topic"]): one for one in found if one["topic"] != "calendar"}  # by today's date

    def archive_audit_log(self):
        """Move old audit events to the lake; return the lock modes of its files."""
        now = datetime.now(UTC)
        self.add_audit_events(now, 1)
        self.add_audit_events(now - timedelta(days=400), 2)
        self.move("audit_log", "hot-to-warm", "warm-to-cold", at=now.isoformat())
        return self.audit_locks()

    def audit_locks(self):
        s3 = self.s3()
        lake = {"Bucket": "tiering-lake"}
        pages = s3.get_paginator("list_objects_v2").paginate(**lake)
        keys = [one["Key"] for one in pages.search("Contents") if re.search(r"/audit_log/.*\.parquet$", one["Key"])]
        return {s3.head_object(**lake, Key=key).get("ObjectLockMode") for key in keys}
