"""An operator's installation: a directory with `.env` and a policy file, the command, and the servers."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
from contextlib import chdir, closing, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import boto3
import psycopg2
from dotenv import dotenv_values
from pydantic import SecretStr
from pymongo import MongoClient

from tiering.cli.commands import run
from tiering.cli.lifecycle.transitions import shown_name

NOW = datetime(2026, 6, 15, 12, tzinfo=UTC)
SHIPPED = Path(__file__).parents[3] / "deployments" / "policies.yaml"
OMIT_COLD_ROWS = "SET LOCAL tiering.cold_rows = omit;"
"""Put this before a query of a `live` view that is meant to see only the rows in that database."""


def days_ago(days):
    return NOW - timedelta(days=days)


@dataclass(frozen=True)
class CommandResult:
    """What a command returned and printed."""

    code: int
    out: str
    err: str

    @property
    def json(self):
        return json.loads(self.out)


class Installation:
    """Runs commands in `directory`, and connects to the servers that its `.env` names."""

    def __init__(self, directory):
        self.directory = Path(directory)

    @classmethod
    def on(cls, settings, directory):
        """Install on servers that are already running, with the shipped policy."""
        installation = cls.configured(settings, directory)
        installation.ok("install")
        return installation

    @classmethod
    def configured(cls, settings, directory):
        """Write the settings of servers that are already running, and the shipped policy. Nothing is installed."""
        lines = []
        for name in settings.model_fields_set - {"policies"}:
            if (value := getattr(settings, name)) is not None:
                plain = value.get_secret_value() if isinstance(value, SecretStr) else value
                lines.append(f"TIERING_{name.upper()}='{plain}'")
        (Path(directory) / ".env").write_text("\n".join(lines) + "\n")
        installation = cls(directory)
        installation.set_policy()
        return installation

    def set_policy(self, *replacements):
        """Use the shipped policy with these `(old, new)` texts replaced."""
        text = SHIPPED.read_text()
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def tiering(self, *words):
        """Run a command in this process, which saves the seconds that its imports take."""
        words = [word.isoformat() if isinstance(word, datetime) else str(word) for word in words]
        out = io.StringIO()
        err = io.StringIO()
        with self.entered(), redirect_stdout(out), redirect_stderr(err):
            code = run(words)
        return CommandResult(code, out.getvalue(), err.getvalue())

    def run_build(self, source, *words, python=sys.executable):
        """Run a command of the Tiering whose source is in another directory, such as an earlier release."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
        environment["PYTHONPATH"] = str(source)
        command = [python, "-P", "-m", "tiering.cli", *map(str, words)]
        done = subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, check=False)
        return CommandResult(done.returncode, done.stdout, done.stderr)

    @contextmanager
    def entered(self):
        """Make this the installation that the library finds."""
        with chdir(self.directory), _without_settings():
            yield

    def ok(self, *words):
        """Run a command that must succeed."""
        ran = self.tiering(*words)
        assert ran.code == 0, f"tiering {words} exited with {ran.code}:\n{ran.err}\n{ran.out}"
        return ran

    def move(self, dataset, *transitions, at=NOW):
        """Run transitions."""
        for transition in transitions:
            self.ok("run", shown_name(transition), "--dataset", dataset, "--at", at)

    def sweep_at_once(self):
        """Sweep without any of its windows, like a sweep some weeks later."""
        file = self.directory / "deployments" / "policies.yaml"
        before = file.read_text()
        file.write_text(before.replace("undo_window: 1d, grace: 1d", "undo_window: 0h, grace: 0h, restore_window: 0h"))
        try:
            return self.tiering("sweep", "--at", max(NOW, datetime.now(UTC)) + timedelta(seconds=1), "--json")
        finally:
            file.write_text(before)

    def setting(self, name):
        return dotenv_values(self.directory / ".env")[f"TIERING_{name.upper()}"]

    def sql(self, statement, parameters=None, database="hot"):
        """Run a statement in its own transaction and return its rows."""
        with closing(psycopg2.connect(self.setting(f"{database}_pg_url"))) as connection:
            connection.autocommit = True
            with connection.cursor() as cursor:
                cursor.execute(statement, parameters)
                return cursor.fetchall() if cursor.description is not None else []

    @contextmanager
    def mongo(self, database="hot"):
        with MongoClient(self.setting(f"{database}_mongo_url"), tz_aware=True) as client:
            yield client.get_default_database()

    def s3(self):
        keys = {
            "aws_access_key_id": self.setting("s3_access_key"),
            "aws_secret_access_key": self.setting("s3_secret_key"),
        }
        return boto3.client("s3", endpoint_url=self.setting("s3_url"), region_name="us-east-1", **keys)

    def lake_keys(self, prefix="lake/"):
        pages = self.s3().get_paginator("list_objects_v2").paginate(Bucket=self.setting("lake_bucket"), Prefix=prefix)
        return [item["Key"] for page in pages for item in page.get("Contents", [])]

    def destroy_object(self, key):
        """Delete every version of a lake object. A plain delete leaves one, from which it can be repaired."""
        s3 = self.s3()
        bucket = self.setting("lake_bucket")
        listing = s3.list_object_versions(Bucket=bucket, Prefix=key)
        for version in [*listing.get("Versions", []), *listing.get("DeleteMarkers", [])]:
            if version["Key"] == key:
                s3.delete_object(Bucket=bucket, Key=key, VersionId=version["VersionId"])

    def add_bars(self, at, count, dataset="market_bars", first=0):
        """Insert `count` bars at one time, each of another symbol."""
        self.sql(
            f"""INSERT INTO hot.{dataset} SELECT 'S' || n, 'US', '1d', %s, 10, 12, 9, 11, 100, 1100, 'test'
                FROM generate_series(%s, %s) n""",
            (at, first, first + count - 1),
        )

    def add_articles(self, at, count, first=0):
        fields = {"publish_time": at, "symbol": "AAPL", "source": "test"}
        with self.mongo() as database:
            database.news.insert_many(
                {"_id": f"{at:%Y%m%d}-{n}", "title": f"Article {n}", **fields} for n in range(first, first + count)
            )

    def add_audit_events(self, at, count):
        self.sql(
            """INSERT INTO hot.audit_log (event_id, ts, actor, action_type, action, success)
               SELECT gen_random_uuid(), %s, 'test', 'login', 'login', true FROM generate_series(1, %s)""",
            (at, count),
        )

    def count(self, dataset, where="true"):
        """Count a dataset's rows in all tiers."""
        answer = self.ok("query", f"SELECT count(*) AS n FROM {dataset} WHERE {where}", "--json").json
        return answer["rows"][0][0]


@contextmanager
def _without_settings():
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if _is_setting(name)}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _is_setting(name):
    return name.startswith("TIERING_") and not name.startswith("TIERING_SERVERS_")
